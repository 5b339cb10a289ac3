#include "mpi/averager/half_overflows.h"

#include "base/simd/simd.h"
#include "mpi/averager/elements.h"
#include "mpi/averager/team.h"

namespace gradwire::mpi {
namespace {

bool is_nonfinite_half(const std::uint8_t* element) {
  constexpr unsigned kExponent = 0x7c00;
  return (load<std::uint16_t>(element) & kExponent) == kExponent;
}

}  // namespace

bool HalfOverflows::are_in(ByteSpan means) {
  bool is_found = false;
  simd::dispatch([&is_found, data = means.data(), count = means.size() / 2] {
    unsigned found = 0;
    for (std::size_t i = 0; i < count; ++i) found |= is_nonfinite_half(data + (2 * i)) ? 1U : 0U;
    is_found = found != 0;
  });
  return is_found;
}

Call HalfOverflows::begin(ByteSpan means, ByteSpan terms, DType dtype, double factor) {
  const std::size_t width = element_size(dtype);
  Bytes own;
  ByteWriter out(own);
  for (std::size_t i = 0; i < means.size() / 2; ++i)
    if (is_nonfinite_half(&means[2 * i])) out.bytes(terms.subspan(i * width, width));
  values_.resize(own.size() / width);
  convert_elements(own, dtype, FlatBuffer(values_).bytes(), DType::f32);
  for (float& value : values_) value *= static_cast<float>(factor);
  return make_sum(values_.data(), values_.size(), DType::f32, /*is_mean=*/true);
}

void HalfOverflows::end(std::span<std::uint8_t> means) {
  // Each block is read before it is written, so the halves can take the place of the floats.
  const std::span<std::uint8_t> floats = FlatBuffer(values_).bytes();
  convert_elements(floats, DType::f32, floats.first(floats.size() / 2), DType::f16);
  const std::uint8_t* next = floats.data();
  for (std::size_t at = 0; at < means.size(); at += 2) {
    if (!is_nonfinite_half(&means[at])) continue;
    if (!is_nonfinite_half(next)) std::memcpy(&means[at], next, 2);
    next += 2;
  }
  values_ = std::vector<float>();
}

}  // namespace gradwire::mpi
