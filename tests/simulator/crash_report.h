// Names the running seed if the simulator crashes.
#pragma once

#include <cstdint>

namespace gradwire::simulator {

/// From now on, a fatal signal prints this seed before it ends the program.
void report_crashes_as(std::uint64_t seed);

}  // namespace gradwire::simulator
