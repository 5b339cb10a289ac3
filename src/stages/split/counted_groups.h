// Records by count, many at once.
// In: as for unpack_counted of records.h.
// Out: for simd::Target::avx2, as many of the first records as go in whole groups; the same bits as
// one by one. For others none.
// Assumes: records of at most 24 bits, as those of all but f64 are.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/counted.h"
#include "base/simd/simd.h"

namespace gradwire::split {

#ifdef GRADWIRE_HAS_AVX2

/// Returns how many were unpacked; `sound` becomes false when a count asks for more bits than a
/// record has.
template <typename Word>
std::size_t unpack_groups(SlackBitReader& in, const std::uint8_t* counts, std::size_t n,
                          const CountCode& code, bool has_sign, Word* records,
                          bool& sound) noexcept;

#endif

}  // namespace gradwire::split
