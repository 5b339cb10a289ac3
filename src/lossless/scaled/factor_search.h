// Finds out whether f32 values with short fractions were divided by an integer.
#pragma once

#include <cstdint>
#include <span>

namespace gradwire::lossless {

/// Returns the factor (docs/spec/format.md 3.7) whose removal makes the sampled words cheaper to
/// code, or 0. The tensor has `elements` values, of which `zeros` are +0.0 and at least one is not.
std::uint32_t find_factor(std::span<const std::uint32_t> sample, std::uint64_t elements,
                          std::uint64_t zeros);

}  // namespace gradwire::lossless
