// Runs the NCCL plugin's connections in a deterministic simulation.
//
// Usage: gradwire_simulator FIRST_SEED COUNT [faults|programs]. Each seed draws a scenario with
// faults (job.h), and a program whose time is compared with that on plain sockets (race.h). The
// last argument selects one of the two. The simulator prints how many seeds have reached each rare
// event, or the first seed with a finding. That seed repeats exactly when it is run alone.
#include <iostream>
#include <malloc.h>

#include "base/formatted.h"
#include "crash_report.h"
#include "job.h"
#include "race.h"

namespace {

using namespace gradwire::simulator;

/// One seed in this many runs twice, to show that nothing but the seed decides its course.
constexpr std::uint64_t kRepeatInterval = 50;

struct Suite {
  std::string_view name;
  std::function<void(Seed&)> run;
  /// A run of this many seeds must reach these events. Otherwise it no longer tests enough.
  std::uint64_t min_seeds_for_all = 0;
  std::vector<std::string_view> required_events;
};

Seed run_seed(const Suite& suite, std::uint64_t number) {
  report_crashes_as(number);
  Seed seed(number);
  const Events before = read_statistics();
  suite.run(seed);
  for (const auto& [event, count] : read_statistics())
    if (count != before.at(event)) seed.reach(event);
  return seed;
}

void run_seeds(const Suite& suite, std::uint64_t first, std::uint64_t count) {
  Events events;
  for (std::uint64_t number = first; number < first + count; ++number) {
    const Seed seed = run_seed(suite, number);
    if (number % kRepeatInterval == 0 && run_seed(suite, number).digest() != seed.digest())
      seed.fail("a second run has taken another course");
    for (const auto& [event, reached] : seed.events()) events[event] += reached;
  }
  std::cout << suite.name << ":\n";
  for (const auto& [event, seeds] : events) std::cout << seeds << '\t' << event << '\n';
  for (const std::string_view event : suite.required_events) {
    if (count >= suite.min_seeds_for_all && !events.contains(event))
      throw std::runtime_error("no seed has reached: " + std::string(event));
  }
}

void run_faults(std::uint64_t first, std::uint64_t count) {
  const Suite suite{
      .name = "faults",
      .run = [](Seed& seed) { run_job(seed, draw_scenario(seed)); },
      .min_seeds_for_all = 2000,
      .required_events =
          {
              "abort with a frozen peer",
              "control socket reset",
              "delta sent",
              "history of an earlier connection continued",
              "limit on unsent bytes lifted",
              "link remembered",
              "long_round_trip",
              "lost page found by a probe",
              "message received after its sender's death",
              "no_memory_at_peer",
              "peer_is_behind",
              "piece repeated for a waiting receiver",
              "sender ahead after a lost piece",
              "sends done before their receives",
          },
  };
  run_seeds(suite, first, count);
}

void run_programs(std::uint64_t first, std::uint64_t count) {
  std::pair<double, std::uint64_t> worst;
  const auto run = [&](Seed& seed) {
    const double slowdown = race(seed, draw_program(seed));
    if (slowdown > kMaxSlowdown)
      seed.fail(gradwire::formatted("it takes {:.3f} times as long as on plain sockets", slowdown));
    worst = std::max(worst, {slowdown, seed.number()});
  };
  const Suite suite{
      .name = "programs",
      .run = run,
      .min_seeds_for_all = 200,
      .required_events =
          {
              "long_round_trip",
              "peer_is_behind",
              "program that uses the history",
              "steady program",
          },
  };
  run_seeds(suite, first, count);
  std::cout << gradwire::formatted("The highest time over plain sockets' is {:.3f}, in seed {}.\n",
                                   worst.first, worst.second);
}

}  // namespace

int main(int count, char** arguments) try {
  const std::string only = count == 4 ? arguments[3] : "";
  if (count != 3 && only != "faults" && only != "programs")
    throw std::invalid_argument("expected FIRST_SEED COUNT [faults|programs]");
  // Returning memory to the kernel between seeds would take most of the time.
  for (const int threshold : {M_MMAP_THRESHOLD, M_TRIM_THRESHOLD})
    ::mallopt(threshold, threshold == M_MMAP_THRESHOLD ? 32'000'000 : 1'000'000'000);
  const std::uint64_t first = std::stoull(arguments[1]);
  const std::uint64_t seeds = std::stoull(arguments[2]);
  if (only != "programs") run_faults(first, seeds);
  if (only != "faults") run_programs(first, seeds);
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 2;
}
