// Lets the doctor predict bytes with the NCCL plugin's own coders. Only the bindings use it.
#pragma once

#include <cstdint>
#include <span>

namespace gradwire {

/// Returns the coded size of f32 sums, or 0 if the plugin would leave these values to level 0.
std::size_t coded_size_of_sums(std::span<const std::uint8_t> values);

/// Returns the size of the fast deltas between two versions, which must have the same size.
std::size_t coded_size_of_deltas(std::span<const std::uint8_t> before,
                                 std::span<const std::uint8_t> after);

}  // namespace gradwire
