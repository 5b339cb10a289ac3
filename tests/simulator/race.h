// Runs a program on plain sockets and on the plugin, and compares the two.
#pragma once

#include "program.h"

namespace gradwire::simulator {

/// No program may take longer than this many times its time on plain sockets.
inline constexpr double kMaxSlowdown = 1.05;

/// Returns the plugin's time beyond a few round trips over that of plain sockets, until both
/// ranks have left. Any other finding ends the program.
double race(Seed& seed, const Program& program);

/// Runs the program with random hints. Each wrong one may cost the time for which a sender waits
/// for its peer, but no bit.
void run_with_wrong_hints(Seed& seed, Program program);

/// The time that a program takes from its first warm step on.
struct WarmTimes {
  Time plain{};
  Time plugin{};
};

WarmTimes race_warm_steps(Seed& seed, const Program& program);

}  // namespace gradwire::simulator
