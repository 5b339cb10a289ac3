// Recognizes f32 sums of 16-bit gradients, and the number by which their terms were divided.
#pragma once

#include <optional>

#include "base/bytes.h"

namespace gradwire::lossless::sums {

/// Returns the odd part of that number, or nothing if level 0 would code these f32 values about as
/// well. It reads only a small sample. A wrong answer costs bytes, but never changes a value.
std::optional<unsigned> find_divisor(ByteSpan values) noexcept;

}  // namespace gradwire::lossless::sums
