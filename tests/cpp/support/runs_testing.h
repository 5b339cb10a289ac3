#pragma once

#include <vector>

#include "stages/delta/runs.h"

namespace gradwire::delta {

/// The bits that write_runs takes, counted flag by flag.
inline std::uint64_t run_bits(std::span<const std::uint16_t> set, std::uint32_t flags,
                              const RunCode& code) {
  std::vector<bool> is_set(flags);
  for (const std::uint16_t index : set) is_set[index] = true;
  std::uint64_t bits = 0;
  std::uint64_t distance = 0;
  for (const bool flag : is_set) {
    if (flag == code.rare) {
      bits += (distance >> code.low_bits) + 1 + code.low_bits;
      distance = 0;
    } else {
      ++distance;
    }
  }
  return bits + ((distance + (std::uint64_t{1} << code.low_bits) - 1) >> code.low_bits);
}

}  // namespace gradwire::delta
