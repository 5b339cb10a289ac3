// What the kernel's work takes on a machine that charges for work.
#pragma once

#include "seed.h"

namespace gradwire::simulator {

/// A thread spends the first time on waking another, which starts to run after the second.
inline constexpr Time kSignalTime = std::chrono::microseconds(3);
inline constexpr Time kWakeUpTime = std::chrono::microseconds(50);
/// A thread that would spin looks for work this often.
inline constexpr Time kSpinTime = std::chrono::microseconds(20);

/// A call that moves bytes takes 2 microseconds, and copies 4 GB per second.
inline Time socket_copy_time(std::size_t bytes) { return Time(bytes == 0 ? 0 : 2000 + bytes / 4); }

}  // namespace gradwire::simulator
