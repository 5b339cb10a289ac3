#include "training/elements.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "exchange/exact/addition.h"
#include "feedback/gradient.h"
#include "lossy/codec/elements.h"

namespace gradwire::training {
namespace {

using Block = std::array<float, 2048>;

/// Calls `visit` with the first index and the values of each block.
template <typename Visit>
void for_each_block_of(ByteSpan elements, DType dtype, const Visit& visit) {
  const std::size_t width = element_size(dtype);
  const std::size_t count = elements.size() / width;
  Block scratch{};
  for (std::size_t at = 0; at < count; at += scratch.size()) {
    const std::span block(scratch.data(), std::min(scratch.size(), count - at));
    lossy::to_floats(elements.subspan(at * width, block.size() * width), dtype, block);
    visit(at, block);
  }
}

/// Rounds as a cast does, which `from_floats` would not. Tells whether all results are finite.
bool put_block(std::span<float> block, std::size_t at, DType dtype,
               std::span<std::uint8_t> elements) {
  constexpr float kOverflowingF16 = 0x1.ffep15F;
  constexpr float kOverflowingBf16 = 0x1.ffp127F;
  float limit = INFINITY;
  if (dtype != DType::f32) limit = dtype == DType::f16 ? kOverflowingF16 : kOverflowingBf16;
  const bool is_finite = largest_magnitude_bits(block) < std::bit_cast<std::uint32_t>(limit);
  for (float& value : block.first(is_finite ? 0 : block.size()))
    if (std::fabs(value) >= limit) value *= INFINITY;
  const std::size_t width = element_size(dtype);
  lossy::from_floats(block, dtype, elements.subspan(at * width, block.size() * width));
  return is_finite;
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
  Block own{};
  for_each_block_of(sums, dtype, [&](std::size_t at, std::span<float> block) {
    lossy::to_floats(terms.subspan(at * width, block.size() * width), terms_dtype,
                     std::span(own).first(block.size()));
    for (std::size_t i = 0; i < block.size(); ++i) block[i] += sign * own[i];
    put_block(block, at, dtype, sums);
  });
}

void fill_elements(float value, DType dtype, std::span<std::uint8_t> elements) {
  for_each_block_of(elements, dtype, [&](std::size_t at, std::span<float> block) {
    std::ranges::fill(block, value);
    put_block(block, at, dtype, elements);
  });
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
  bool is_finite = true;
  for_each_block_of(from, from_dtype, [&](std::size_t at, std::span<float> block) {
    simd::dispatch([=] {
      for (float& value : block) value = value * factor / divisor;
    });
    is_finite &= put_block(block, at, to_dtype, to);
  });
  return is_finite;
}

}  // namespace gradwire::training
