// The size of a body whose chunks are all stored, which no encoder exceeds.
#pragma once

#include <cstddef>
#include <cstdint>

#include "gradwire/dtype.h"

namespace gradwire::lossless {

/// Returns the most bytes that a frame of n elements takes.
std::size_t encoded_bound(DType dtype, std::uint64_t n) noexcept;

}  // namespace gradwire::lossless
