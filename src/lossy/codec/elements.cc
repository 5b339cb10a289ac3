#include "lossy/codec/elements.h"

#include <algorithm>
#include <cmath>
#include <cstring>

#include "base/fail.h"
#include "base/numeric/half.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "base/threads/split.h"

namespace gradwire::lossy {
namespace {

std::uint16_t to_half(float value, DType dtype) noexcept {
  const float largest = dtype == DType::bf16 ? kLargestBf16 : kLargestF16;
  // Clamped as an integer, because comparing floats keeps the loops from being vectorised.
  const auto bits = std::bit_cast<std::uint32_t>(value);
  const std::uint32_t size = bits & 0x7fffffff;
  const std::uint32_t clamped = std::min(size, std::bit_cast<std::uint32_t>(largest));
  const auto fitting = std::bit_cast<float>(choose(size < 0x7f800000, bits - size + clamped, bits));
  return dtype == DType::bf16 ? to_bf16(fitting) : to_f16(fitting);
}

float from_half(std::uint16_t half, DType dtype) noexcept {
  return dtype == DType::bf16 ? from_bf16(half) : from_f16(half);
}

template <DType kType>
void widen_halves(const std::uint8_t* elements, std::span<float> values) noexcept {
  constexpr std::size_t kRun = 128;
  const auto widen = [&](std::size_t first, auto n) {
    const std::size_t count = n;
    GRADWIRE_INDEPENDENT
    for (std::size_t i = 0; i < count; ++i)
      values[first + i] = from_half(load<std::uint16_t>(elements + 2 * (first + i)), kType);
  };
  const std::size_t whole = values.size() - values.size() % kRun;
  for (std::size_t at = 0; at < whole; at += kRun) {
    fetch_ahead(elements + 2 * at, 2 * kRun, 4096);
    widen(at, std::integral_constant<std::size_t, kRun>());
  }
  widen(whole, values.size() - whole);
}

/// Right only for values that round to a finite bf16, which the result tells.
bool round_to_finite_bf16(std::span<const float> values, std::uint8_t* elements) noexcept {
  std::int32_t largest = 0;
  GRADWIRE_INDEPENDENT
  for (std::size_t i = 0; i < values.size(); ++i) {
    const auto bits = std::bit_cast<std::uint32_t>(values[i]);
    largest = std::max(largest, static_cast<std::int32_t>(bits & 0x7fffffff));
    store(elements + 2 * i, static_cast<std::uint16_t>((bits + 0x7fff + (bits >> 16 & 1)) >> 16));
  }
  return largest <= std::bit_cast<std::int32_t>(kLargestBf16);
}

template <DType kType>
void round_to_halves(std::span<const float> values, std::uint8_t* elements) noexcept {
  for (std::size_t i = 0; i < values.size(); ++i)
    store(elements + 2 * i, to_half(values[i], kType));
}

}  // namespace

void check_lossy_dtype(DType dtype) {
  if (!is_lossy_dtype(dtype))
    fail(ErrorKind::invalid_argument, "dtype: {} given, lossy methods take f32, bf16 and f16",
         dtype_name(dtype));
}

void to_floats(ByteSpan elements, DType dtype, std::span<float> values) {
  if (dtype == DType::f32) {
    if (!values.empty()) std::memcpy(values.data(), elements.data(), elements.size());
    return;
  }
  split_elements(values.size(), [&](std::size_t first, std::size_t n) {
    simd::dispatch([&] {
      if (dtype == DType::bf16)
        widen_halves<DType::bf16>(elements.data() + 2 * first, values.subspan(first, n));
      else
        widen_halves<DType::f16>(elements.data() + 2 * first, values.subspan(first, n));
    });
  });
}

std::span<const float> as_floats(ByteSpan elements, DType dtype, std::vector<float>& room) {
  const std::size_t n = elements.size() / element_size(dtype);
  const bool is_aligned = reinterpret_cast<std::uintptr_t>(elements.data()) % alignof(float) == 0;
  if (dtype == DType::f32 && is_aligned)
    return {reinterpret_cast<const float*>(elements.data()), n};
  if (room.size() < n) room.resize(n);
  to_floats(elements, dtype, {room.data(), n});
  return {room.data(), n};
}

void put_element(float value, DType dtype, std::size_t i, std::uint8_t* elements) noexcept {
  if (dtype == DType::f32) return store(elements + 4 * i, value);
  store(elements + 2 * i, to_half(value, dtype));
}

void from_floats(std::span<const float> values, DType dtype, std::span<std::uint8_t> elements) {
  if (dtype == DType::f32) {
    if (!values.empty()) std::memcpy(elements.data(), values.data(), values.size_bytes());
    return;
  }
  simd::dispatch([&] {
    if (dtype == DType::f16)
      round_to_halves<DType::f16>(values, elements.data());
    else if (!round_to_finite_bf16(values, elements.data()))
      round_to_halves<DType::bf16>(values, elements.data());
  });
}

}  // namespace gradwire::lossy
