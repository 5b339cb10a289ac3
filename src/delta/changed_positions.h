// Lists the elements in which two tensors differ, for writing only those.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "base/bytes.h"

namespace gradwire::delta {

/// Compares the bits of equally many elements of `width` bytes: 1, 2, 4 or 8. Writes the positions
/// in ascending order, and returns their number, or nothing if they do not fit.
template <typename Index>
std::optional<std::size_t> changed_positions(ByteSpan now, ByteSpan before, std::size_t width,
                                             std::span<Index> positions);

}  // namespace gradwire::delta
