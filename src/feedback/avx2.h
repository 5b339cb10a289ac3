// The passes of gradient.h and update.h for x86-64. They read each dtype without a copy, and give
// the bits of the portable loops.
#pragma once

#include "base/simd/simd.h"
#include "feedback/update.h"

#ifdef GRADWIRE_HAS_AVX2

namespace gradwire::feedback::avx2 {

/// Whether the target is AVX2, and the CPU also has FMA and F16C.
bool is_usable() noexcept;

/// Writes the sum of squares of each of the gradient's first runs of kRunValues.
void sum_squares(const Gradient& gradient, std::span<double> sums) noexcept;

/// `update` for whole groups. Returns the bits of its result.
std::int32_t update_groups(const Gradient& gradient, std::size_t first, const Factors& factors,
                           const Arrays& arrays) noexcept;

// These convert all but the last few values, and return how many that are. NaNs keep their payload.
[[gnu::target("avx2,fma,f16c")]] std::size_t widen_f16(const std::uint8_t* halves,
                                                       std::span<float> values) noexcept;
[[gnu::target("avx2,fma,f16c")]] std::size_t round_to_f16(std::span<const float> values,
                                                          std::uint8_t* halves) noexcept;

}  // namespace gradwire::feedback::avx2

#endif
