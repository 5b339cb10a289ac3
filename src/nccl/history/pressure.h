// What the monitor tells each history at every check.
#pragma once

#include <chrono>
#include <cmath>

namespace gradwire::nccl::history {

struct Pressure {
  std::chrono::steady_clock::duration elapsed{};  ///< since the last check
  double excess_share = 0;        ///< of its memory, which the history has to give back now
  bool is_memory_wanted = false;  ///< a history of this process was refused a segment
};

inline std::size_t excess_of(std::size_t segments, const Pressure& pressure) {
  return static_cast<std::size_t>(std::ceil(pressure.excess_share * static_cast<double>(segments)));
}

/// A history without a connection yields its memory to others after this part of its lifetime,
/// which is still longer than any pause so far.
inline constexpr int kYieldDivisor = 3;

}  // namespace gradwire::nccl::history
