#include "training/elements.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "base/simd/simd.h"
#include "exchange/exact/addition.h"
#include "feedback/avx2.h"
#include "feedback/update.h"
#include "lossy/codec/elements.h"

namespace gradwire::training {
namespace {

using Block = std::array<float, 2048>;

/// Returns the bytes of the elements as f32: their own, or else those of `room`.
const std::uint8_t* widened(ByteSpan elements, DType dtype, Block& room) {
  if (dtype == DType::f32) return elements.data();
  const std::span values = std::span(room).first(elements.size() / element_size(dtype));
  std::size_t done = 0;
#ifdef GRADWIRE_HAS_AVX2
  if (dtype == DType::f16 && feedback::avx2::is_usable())
    done = feedback::avx2::widen_f16(elements.data(), values);
#endif
  lossy::to_floats(elements.subspan(2 * done), dtype, values.subspan(done));
  return bytes_of(std::span<const float>(room)).data();
}

/// Rounds as a cast does, whereas `from_floats` would keep large values finite.
void narrow(std::span<const float> values, DType dtype, std::uint8_t* to) {
  std::size_t done = 0;
#ifdef GRADWIRE_HAS_AVX2
  if (dtype == DType::f16 && feedback::avx2::is_usable())
    done = feedback::avx2::round_to_f16(values, to);
#endif
  for (std::size_t i = done; i < values.size(); ++i)
    store(to + 2 * i, dtype == DType::f16 ? to_f16(values[i]) : to_bf16(values[i]));
}

/// Maps n values of f32 or bf16, which may stay in place. Returns the largest magnitude's bits.
/// It takes copies, which the compiler need not load again after each store of bytes.
template <bool kIsBf16, typename Map>
std::int32_t map_run(const std::uint8_t* from, std::uint8_t* to, std::size_t n, Map map) {
  std::int32_t largest = 0;
  GRADWIRE_INDEPENDENT
  for (std::size_t i = 0; i < n; ++i) {
    const float value =
        map(i, kIsBf16 ? from_bf16(load<std::uint16_t>(from + 2 * i)) : load<float>(from + 4 * i));
    const std::int32_t bits = feedback::magnitude_bits(value);
    largest = std::max(largest, bits);
    kIsBf16 ? store(to + 2 * i, to_bf16(value)) : store(to + 4 * i, value);
  }
  return largest;
}

/// `map_from(at, n)` returns the function of an index in that block and its value. Tells whether
/// all results are finite in their dtype.
template <typename MapFrom>
bool map_elements(ByteSpan from, DType from_dtype, std::span<std::uint8_t> to, DType to_dtype,
                  const MapFrom& map_from) {
  const std::size_t width = element_size(from_dtype);
  Block room{};
  std::int32_t largest = 0;
  for (std::size_t at = 0; at < from.size() / width; at += room.size()) {
    const std::size_t n = std::min(room.size(), from.size() / width - at);
    const ByteSpan source = from.subspan(at * width, n * width);
    std::uint8_t* const target = &to[at * element_size(to_dtype)];
    const auto map = map_from(at, n);
    if (from_dtype == DType::bf16 && to_dtype == DType::bf16) {
      largest = std::max(
          largest, simd::dispatch([&] { return map_run<true>(source.data(), target, n, map); }));
      continue;
    }
    const std::uint8_t* const input = widened(source, from_dtype, room);
    // NOLINTNEXTLINE(*-reinterpret-cast): any object may be written as bytes
    auto* const output =
        to_dtype == DType::f32 ? target : reinterpret_cast<std::uint8_t*>(room.data());
    largest =
        std::max(largest, simd::dispatch([&] { return map_run<false>(input, output, n, map); }));
    if (to_dtype != DType::f32) narrow(std::span(room).first(n), to_dtype, target);
  }
  const auto value = std::bit_cast<float>(largest);
  if (to_dtype == DType::f32) return std::isfinite(value);
  return std::isfinite(to_dtype == DType::f16 ? round_to_f16(value) : round_to_bf16(value));
}

}  // namespace

double norm_of(ByteSpan elements, DType dtype) {
  return std::sqrt(feedback::squared_norm({.dtype = dtype, .bytes = elements}));
}

std::vector<float> sample_of(ByteSpan elements, DType dtype, std::size_t stride) {
  const std::size_t width = element_size(dtype);
  std::vector<float> sample((elements.size() / width + stride - 1) / stride);
  const feedback::Gradient gradient{.dtype = dtype, .bytes = elements};
  if (stride == 1) {
    lossy::to_floats(elements, dtype, sample);
  } else {
    for (std::size_t k = 0; k < sample.size(); ++k)
      feedback::widen(gradient, &elements[k * stride * width], 1, &sample[k]);
  }
  return sample;
}

void add_elements(ByteSpan terms, DType terms_dtype, float sign, std::span<std::uint8_t> sums,
                  DType dtype) {
  const std::size_t width = element_size(terms_dtype);
  Block room{};
  map_elements(sums, dtype, sums, dtype, [&](std::size_t at, std::size_t n) {
    const std::uint8_t* const own =
        widened(terms.subspan(at * width, n * width), terms_dtype, room);
    return [own, sign](std::size_t i, float sum) { return sum + sign * load<float>(own + 4 * i); };
  });
}

void fill_elements(float value, DType dtype, std::span<std::uint8_t> elements) {
  for (std::size_t i = 0; i < elements.size() / element_size(dtype); ++i)
    lossy::put_element(value, dtype, i, elements.data());
}

void weigh_elements(double factor, DType dtype, std::span<std::uint8_t> elements) {
  if (factor == 0) {
    std::ranges::fill(elements, 0);
  } else if (factor != 1) {
    exchange::multiply(dtype, elements, factor);
  }
}

void convert_elements(ByteSpan from, DType from_dtype, std::span<std::uint8_t> to, DType to_dtype) {
  const std::size_t from_width = element_size(from_dtype);
  const std::size_t to_width = element_size(to_dtype);
  const std::size_t count = from.size() / from_width;
  Block scratch{};
  for (std::size_t at = 0; at < count; at += scratch.size()) {
    const std::span block(scratch.data(), std::min(scratch.size(), count - at));
    const ByteSpan source = from.subspan(at * from_width, block.size() * from_width);
    const auto target = to.subspan(at * to_width, block.size() * to_width);
    if (from_dtype == DType::f64) {
      for (std::size_t i = 0; i < block.size(); ++i)
        block[i] = static_cast<float>(load<double>(&source[i * from_width]));
    } else {
      lossy::to_floats(source, from_dtype, block);
    }
    if (to_dtype == DType::f64) {
      for (std::size_t i = 0; i < block.size(); ++i) store<double>(&target[i * to_width], block[i]);
    } else {
      lossy::from_floats(block, to_dtype, target);
    }
  }
}

bool scale_elements(ByteSpan from, DType from_dtype, float factor, float divisor,
                    std::span<std::uint8_t> to, DType to_dtype) {
  return map_elements(from, from_dtype, to, to_dtype, [=](std::size_t /*at*/, std::size_t /*n*/) {
    return [=](std::size_t /*i*/, float value) { return value * factor / divisor; };
  });
}

}  // namespace gradwire::training
