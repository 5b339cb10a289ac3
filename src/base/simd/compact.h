// Values that are flagged, moved together, and spread again.
// In: a value and a bit for each position.
// Out: the flagged values without gaps; or one for each position.
// Assumes: room as stated. All CPUs give the same values.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/simd/bitmap.h"

namespace gradwire {

/// Values are moved eight at a time: as many more than those wanted may be read or written.
inline constexpr std::size_t kCompactRoom = 8;

/// Moves the flagged ones of flags.size() values to `out`. It has room for flags.count() and
/// kCompactRoom more, or for all values; it may be `values`, or before them.
template <typename T>
void compact(const T* values, const Bitmap& flags, T* out) noexcept;

/// The inverse: out[i] is the next of `values` where flag i is set, else `other`. kCompactRoom
/// values behind the last flagged one can be read.
template <typename T>
void spread(const T* values, const Bitmap& flags, T other, T* out) noexcept;

/// These do the same with bits as values, and `spread` clears the others. `out` is a third bitmap.
void compact(const Bitmap& values, const Bitmap& flags, Bitmap& out);
void spread(const Bitmap& values, const Bitmap& flags, Bitmap& out);

}  // namespace gradwire
