// Tensors whose elements are not in row-major order. Strides count elements.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "io/mapping.h"

namespace gradwire::cli {

using Dimensions = std::vector<std::uint64_t>;

Dimensions row_major_strides(const Dimensions& shape);

/// The axes from the outermost in memory to the innermost.
Dimensions axes_in_memory_order(const Dimensions& strides);

/// values[axes[0]], values[axes[1]], ...
Dimensions permuted(const Dimensions& values, const Dimensions& axes);

/// Copies the elements, of 1, 2, 4 or 8 bytes, to `out` in row-major order. `data` must hold every
/// element that the strides reach, and `out` must have the tensor's size.
void gather(ByteSpan data, const Dimensions& shape, const Dimensions& strides, std::size_t width,
            std::span<std::uint8_t> out);

}  // namespace gradwire::cli
