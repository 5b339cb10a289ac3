// The simulated world of one seed. system_calls.cc puts it in the place of the C library.
#pragma once

#include "kernel_times.h"
#include "network.h"
#include "pages.h"

namespace gradwire::simulator {

struct MachineSettings {
  Scheduler::Settings threads;
  Network::Settings link;
  /// The affinity mask of a process has this many cores, all of them idle.
  PerProcess<unsigned> cores{4, 4};
};

struct Machine {
  Seed& seed;  // NOLINT(*-avoid-const-or-ref-data-members): a seed may have several machines.
  MachineSettings settings;
  Scheduler scheduler{seed, settings.threads};
  Network network{seed, scheduler, settings.link};
  Pages pages{seed};
  /// Timed encoders note here how long a payload takes to decode, by its checksum and size.
  std::map<std::pair<std::uint64_t, std::size_t>, Time> decoding_times{};  // NOLINT(*-member-init)
};

/// Returns the machine that is running, which may be null.
inline Machine*& machine() {
  static Machine* running = nullptr;  // NOLINT(*-avoid-non-const-global-variables)
  return running;
}

/// Runs `body` in a thread that belongs to neither process. Returns when all threads have ended.
inline void run_on(Machine& world, std::function<void()> body) {
  machine() = &world;
  world.scheduler.start(Scheduler::kOutside, std::move(body));
  world.scheduler.run();
  machine() = nullptr;
  if (world.pages.has_mappings()) world.seed.fail("a history's memory is never freed");
}

}  // namespace gradwire::simulator
