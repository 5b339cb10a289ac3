// The simulated world of one seed. system_calls.cc puts it in the place of the C library.
#pragma once

#include "network.h"
#include "pages.h"

namespace gradwire::simulator {

struct Machine {
  Seed seed;
  Scheduler scheduler{seed};
  Network network{seed, scheduler};
  Pages pages{seed};
};

/// Returns the machine that is running, which may be null.
inline Machine*& machine() {
  static Machine* running = nullptr;  // NOLINT(*-avoid-non-const-global-variables)
  return running;
}

}  // namespace gradwire::simulator
