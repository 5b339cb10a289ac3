#include "feedback/update.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "feedback/avx2.h"

namespace gradwire::feedback {
namespace {

using Group = std::array<float, kGroupValues>;

/// Returns the bits of the largest magnitude written. `u` may be null.
inline std::int32_t update_group(const float* gradient, std::size_t n, const Factors factors,
                                 float* u, float* v) noexcept {
  const float m = factors.momentum;
  const float keep = factors.residual;
  std::int32_t largest = 0;
  if (keep < 1) {
    for (std::size_t i = 0; i < n; ++i) v[i] = flushed(v[i]);
  }
  if (u == nullptr) {
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < n; ++i) {
      v[i] = keep * v[i] + factors.gradient * gradient[i];
      largest = std::max(largest, magnitude_bits(v[i]));
    }
    return largest;
  }
  const auto for_each = [&](const auto& next) {
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < n; ++i) {
      const auto [next_u, next_v] = next(factors.gradient * gradient[i], u[i], keep * v[i]);
      u[i] = flushed(next_u);
      v[i] = next_v;
      largest = std::max(largest, magnitude_bits(next_u));
      largest = std::max(largest, magnitude_bits(next_v));
    }
  };
  if (factors.accumulates) {
    const float to_u = factors.nesterov ? m : 1.0F;
    const float to_v = factors.nesterov ? 1 + m : 1.0F;
    for_each(
        [=](float g, float old, float kept) { return std::pair(old + to_u * g, kept + to_v * g); });
  } else if (factors.nesterov) {
    for_each([=](float g, float old, float kept) {
      return std::pair(m * (old + g), kept + m * (old + g) + g);
    });
  } else {
    for_each([=](float g, float old, float kept) {
      return std::pair(m * old + g, kept + (m * old + g));
    });
  }
  return largest;
}

void note_maxima(const float* group, float* maxima) noexcept {
  for (std::size_t line = 0; line < kGroupValues / kLineValues; ++line) {
    std::int32_t largest = 0;
    for (std::size_t i = 0; i < kLineValues; ++i)
      largest = std::max(largest, magnitude_bits(group[line * kLineValues + i]));
    maxima[line] = std::bit_cast<float>(largest);
  }
}

/// `update` for any range, on any CPU. Returns the bits of its result.
std::int32_t update_range(const Gradient& gradient, std::size_t first, const Factors& factors,
                          const Arrays& arrays) {
  const std::size_t end = first + size_of(gradient);
  const std::size_t width = element_size(gradient.dtype);
  if (first == end) return 0;
  return simd::dispatch([&] {
    alignas(64) Group values;
    std::int32_t largest = 0;
    const auto update_run = [&](std::size_t at, auto n) {
      const std::uint8_t* const from = gradient.bytes.data() + (at - first) * width;
      float* const u = arrays.momentum == nullptr ? nullptr : arrays.momentum + at;
      fetch_ahead(from, n * width, kGradientBytesAhead);
      fetch_ahead(arrays.residual + at, n * sizeof(float), kBytesAhead);
      widen(gradient, from, n, values.data());
      if (arrays.spent != nullptr) std::fill_n(arrays.spent + at * width, n * width, 0);
      if (u != nullptr) fetch_ahead(u, n * sizeof(float), kBytesAhead);
      largest = std::max(largest, update_group(values.data(), n, factors, u, arrays.residual + at));
    };
    for (std::size_t group = first - first % kGroupValues; group < end; group += kGroupValues) {
      const std::size_t at = std::max(group, first);
      const std::size_t n = std::min(group + kGroupValues, end) - at;
      n == kGroupValues ? update_run(at, std::integral_constant<std::size_t, kGroupValues>())
                        : update_run(at, n);
      if (arrays.maxima != nullptr)
        note_maxima(arrays.residual + group, arrays.maxima + group / kLineValues);
    }
    return largest;
  });
}

}  // namespace

float update(const Gradient& gradient, std::size_t first, const Factors& factors,
             const Arrays& arrays) {
#ifdef GRADWIRE_HAS_AVX2
  if (avx2::is_usable()) {
    const std::size_t n = size_of(gradient);
    const std::size_t head = std::min((kGroupValues - first % kGroupValues) % kGroupValues, n);
    const std::size_t tail = n - (n - head) % kGroupValues;
    return std::bit_cast<float>(std::max({
        update_range(range_of(gradient, 0, head), first, factors, arrays),
        avx2::update_groups(range_of(gradient, head, tail - head), first + head, factors, arrays),
        update_range(range_of(gradient, tail, n - tail), first + tail, factors, arrays),
    }));
  }
#endif
  return std::bit_cast<float>(update_range(gradient, first, factors, arrays));
}

bool update_is_finite(const Gradient& gradient, std::size_t first, const Factors& factors,
                      const Arrays& arrays) {
  const bool has_momentum = arrays.momentum != nullptr;
  Group u{};
  Group v{};
  const Arrays copies{.residual = v.data(), .momentum = has_momentum ? u.data() : nullptr};
  for (std::size_t at = 0; at < size_of(gradient); at += kGroupValues) {
    const std::size_t n = std::min(kGroupValues, size_of(gradient) - at);
    std::copy_n(arrays.residual + first + at, n, v.begin());
    if (has_momentum) std::copy_n(arrays.momentum + first + at, n, u.begin());
    if (!std::isfinite(update(range_of(gradient, at, n), 0, factors, copies))) return false;
  }
  return true;
}

}  // namespace gradwire::feedback
