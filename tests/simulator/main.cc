// Runs the NCCL plugin's connections in a deterministic simulation.
//
// Usage: gradwire_simulator FIRST_SEED COUNT. It prints how many seeds have reached each rare
// event, or the first seed with a finding. That seed repeats exactly when it is run alone.
#include <iostream>
#include <malloc.h>

#include "job.h"

namespace {

using namespace gradwire::simulator;

/// One seed in this many runs twice, to show that nothing but the seed decides its course.
constexpr std::uint64_t kRepeatInterval = 50;

/// A run of this many seeds must reach these events. Otherwise the scenarios no longer test enough.
constexpr std::uint64_t kMinSeedsForAll = 2000;
constexpr std::array kRequiredEvents{
    "abort with a frozen peer",
    "control socket reset",
    "delta sent",
    "history of an earlier connection continued",
    "limit on unsent bytes lifted",
    "long_round_trip",
    "lost page found by a probe",
    "message received after its sender's death",
    "no_memory_at_peer",
    "peer_is_behind",
    "piece repeated for a waiting receiver",
    "sends done before their receives",
};

Seed run_seed(std::uint64_t number) {
  Machine world{.seed = Seed(number)};
  machine() = &world;
  run_job(world, draw_scenario(world.seed, world.network));
  machine() = nullptr;
  return world.seed;
}

}  // namespace

int main(int count, char** arguments) try {
  if (count != 3) throw std::invalid_argument("expected FIRST_SEED COUNT");
  // Returning memory to the kernel between seeds would take most of the time.
  for (const int threshold : {M_MMAP_THRESHOLD, M_TRIM_THRESHOLD})
    ::mallopt(threshold, threshold == M_MMAP_THRESHOLD ? 32'000'000 : 1'000'000'000);
  const std::uint64_t first = std::stoull(arguments[1]);
  const std::uint64_t end = first + std::stoull(arguments[2]);
  Events events;
  for (std::uint64_t number = first; number < end; ++number) {
    const Seed seed = run_seed(number);
    if (number % kRepeatInterval == 0 && run_seed(number).digest() != seed.digest())
      seed.fail("a second run has taken another course");
    for (const auto& [event, reached] : seed.events()) events[event] += reached;
  }
  for (const auto& [event, seeds] : events) std::cout << seeds << '\t' << event << '\n';
  for (const std::string event : kRequiredEvents) {
    if (end - first >= kMinSeedsForAll && !events.contains(event))
      throw std::runtime_error("no seed has reached: " + event);
  }
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 2;
}
