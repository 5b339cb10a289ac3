#include "feedback/gradient.h"

#include <algorithm>
#include <array>
#include <bit>
#include <limits>
#include <vector>

#include "base/simd/simd.h"
#include "base/threads/split.h"
#include "feedback/avx2.h"

namespace gradwire::feedback {
namespace {

template <typename Word>
Word largest_word(ByteSpan bytes) noexcept {
  using Bits = std::make_unsigned_t<Word>;
  Word largest = 0;
  for (std::size_t i = 0; i < bytes.size() / sizeof(Word); ++i) {
    const auto word = load<Bits>(bytes.data() + i * sizeof(Word));
    largest = std::max(largest, static_cast<Word>(word & Bits{std::numeric_limits<Word>::max()}));
  }
  return largest;
}

double squares_of_run(const Gradient& run) {
  return simd::dispatch([&] {
    std::array<float, kRunValues> values;  // NOLINT(*-member-init): widen fills it
    widen(run, run.bytes.data(), size_of(run), values.data());
    Lanes lanes{};
    const std::size_t count = size_of(run);
    for (std::size_t at = 0; at < count; at += lanes.size()) {
      for (std::size_t i = 0; i < std::min(lanes.size(), count - at); ++i)
        lanes[i] += double{values[at + i]} * double{values[at + i]};
    }
    return folded(lanes);
  });
}

double sum_of_runs(std::span<double> sums) {
  while (sums.size() > 1) {
    std::size_t groups = 0;
    for (std::size_t at = 0; at < sums.size(); at += Lanes().size()) {
      Lanes lanes{};
      std::copy_n(&sums[at], std::min(lanes.size(), sums.size() - at), lanes.begin());
      sums[groups++] = folded(lanes);
    }
    sums = sums.first(groups);
  }
  return sums.empty() ? 0 : sums[0];
}

std::size_t runs_in(std::size_t values) { return (values + kRunValues - 1) / kRunValues; }

/// Writes the sum of squares of each run. The last one may be short.
void sum_squares_by_run(const Gradient& gradient, std::span<double> sums) {
  const std::size_t size = size_of(gradient);
  std::size_t run = 0;
#ifdef GRADWIRE_HAS_AVX2
  if (avx2::is_usable()) {
    run = size / kRunValues;
    avx2::sum_squares(gradient, sums.first(run));
  }
#endif
  for (; run < sums.size(); ++run) {
    const std::size_t at = run * kRunValues;
    sums[run] = squares_of_run(range_of(gradient, at, std::min(kRunValues, size - at)));
  }
}

}  // namespace

float largest_magnitude(const Gradient& gradient) {
  const ByteSpan bytes = gradient.bytes;
  if (gradient.dtype == DType::f32) {
    const std::int32_t bits = simd::dispatch([=] { return largest_word<std::int32_t>(bytes); });
    return gradient.scale * std::bit_cast<float>(bits);
  }
  const auto half =
      static_cast<std::uint16_t>(simd::dispatch([=] { return largest_word<std::int16_t>(bytes); }));
  return gradient.scale * (gradient.dtype == DType::bf16 ? from_bf16(half) : from_f16(half));
}

double squared_norm(const Gradient& gradient) {
  if (gradient.squares) return *gradient.squares;
  const std::size_t size = size_of(gradient);
  std::vector<double> sums(runs_in(size));
  split_range(size, kRunValues, threads_for(size),
              [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
                const auto own = std::span(sums).subspan(first / kRunValues, runs_in(last - first));
                sum_squares_by_run(range_of(gradient, first, last - first), own);
              });
  return sum_of_runs(sums);
}

double squared_norm(std::size_t size, std::span<const std::uint32_t> indices,
                    std::span<const float> values) {
  std::vector<double> sums(runs_in(size));
  simd::dispatch([&] {
    for (std::size_t k = 0; k < indices.size();) {
      const std::size_t run = indices[k] / kRunValues;
      Lanes lanes{};
      for (; k < indices.size() && indices[k] / kRunValues == run; ++k)
        lanes[indices[k] % lanes.size()] += double{values[k]} * double{values[k]};
      sums[run] = folded(lanes);
    }
  });
  return sum_of_runs(sums);
}

}  // namespace gradwire::feedback
