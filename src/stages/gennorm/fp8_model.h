// The model behind the code of the GenNorm paper (docs/papers/gennorm.md). An fp8 number stands for
// all values that round to it, so its probability is the distribution's mass between the midpoints
// to its neighbors. In e5m2, the number 1.25 gets the mass from 1.125 to 1.375.
// Source: Chen et al. 2021, DNN gradient lossless compression: can GenNorm be the answer?
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "gradwire/dtype.h"
#include "stages/gennorm/likelihood.h"

namespace gradwire::gennorm {

/// This has an entry for each bit pattern of an fp8 number.
using ByteWeights = std::array<std::uint64_t, 256>;

/// Whether the dtype is e4m3, e5m2 or one of their `fnuz` forms.
constexpr bool is_signed_fp8(DType dtype) noexcept {
  return dtype == DType::f8_e4m3 || dtype == DType::f8_e5m2 || dtype == DType::f8_e4m3fnuz ||
         dtype == DType::f8_e5m2fnuz;
}

/// Returns the finite numbers of such a dtype from zero on, by their bit patterns. Their unit is
/// the smallest subnormal number, because no code depends on the scale.
std::vector<double> fp8_magnitudes(DType dtype);

/// Returns the finite, nonzero magnitudes that occur in a tensor with these counts.
std::vector<Magnitude> magnitudes_in(DType dtype, const ByteWeights& counts);

/// Returns each number's probability under the distribution, times about 2^24. The distribution is
/// cut off at the tensor's smallest and largest magnitude, of which there must be one. It says
/// nothing on zeros, infinities and NaNs, so those have their shares of the counts.
ByteWeights symbol_weights(DType dtype, const ByteWeights& counts, const Gennorm& distribution);

}  // namespace gradwire::gennorm
