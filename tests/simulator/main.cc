// Runs the NCCL plugin's connections in a deterministic simulation.
//
// Usage: gradwire_simulator FIRST_SEED COUNT [faults|programs|nodes|late|changes|steady]. Each seed
// draws a scenario with faults (job.h), and a program whose time is compared with that on plain
// sockets (race.h). The last argument selects one of the two, or else a suite whose seeds take far
// longer: nodes with many cores (cluster.h), a sharded job with late ranks (late_bound.h), a link
// that changes (changes.h), or a long path that does not (steady_path.h). The simulator prints how
// many seeds have reached each rare event, or the first seed with a finding. That seed repeats
// exactly when it is run alone.
#include <iostream>
#include <malloc.h>
#include <numeric>
#include <set>

#include "base/formatted.h"
#include "changes.h"
#include "cluster_race.h"
#include "crash_report.h"
#include "job.h"
#include "late_bound.h"
#include "race.h"
#include "required_speeds.h"
#include "steady_path.h"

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

void fail_if_any(const std::set<std::uint64_t>& slow_seeds) {
  if (slow_seeds.empty()) return;
  Seed(*slow_seeds.begin())
      .fail(gradwire::formatted("it is the first of {} that are too slow", slow_seeds.size()));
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
    const Program program = draw_program(seed);
    const double slowdown = race(seed, program);
    if (slowdown > kMaxSlowdown)
      seed.fail(gradwire::formatted("it takes {:.3f} times as long as on plain sockets", slowdown));
    worst = std::max(worst, {slowdown, seed.number()});
    if (seed.number() % 4 == 3) run_with_wrong_hints(seed, program);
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
              "wrong hint that delays a root",
          },
  };
  run_seeds(suite, first, count);
  std::cout << gradwire::formatted("The highest time over plain sockets' is {:.3f}, in seed {}.\n",
                                   worst.first, worst.second);
}

void run_nodes(std::uint64_t first, std::uint64_t count) {
  std::set<std::uint64_t> slow_seeds;
  const auto run = [&](Seed& seed) {
    const Cluster cluster = draw_cluster(seed);
    const Speeds speeds = race(seed, cluster);
    const Speeds required = required_speeds(cluster);
    const bool is_slow =
        speeds.whole_job < required.whole_job || speeds.warm_steps < required.warm_steps;
    if (is_slow) slow_seeds.insert(seed.number());
    std::cout << gradwire::formatted(
        "seed {}: {}speed {:.2f} (needs {:.2f}), warm {:.2f} (needs {:.2f}); {}\n", seed.number(),
        is_slow ? "TOO SLOW: " : "", speeds.whole_job, required.whole_job, speeds.warm_steps,
        required.warm_steps, describe(cluster));
  };
  const Suite suite{
      .name = "nodes",
      .run = run,
      .min_seeds_for_all = 10,
      .required_events = {"pool that takes over"},
  };
  run_seeds(suite, first, count);
  fail_if_any(slow_seeds);
}

void run_late(std::uint64_t first, std::uint64_t count) {
  const auto run = [](Seed& seed) {
    const Program program = draw_late_program(seed);
    const auto [plain, plugin] = race_warm_steps(seed, program);
    const Time bound = std::min(max_warm_time(program), plain);
    const std::string result = gradwire::formatted(
        "warm steps take {:.3f} of their time on plain sockets, and may take {:.3f}",
        in_seconds(plugin) / in_seconds(plain), in_seconds(bound) / in_seconds(plain));
    if (plugin > bound) seed.fail(result);
    std::cout << "seed " << seed.number() << ": " << result << '\n';
  };
  const Suite suite{
      .name = "late",
      .run = run,
      .min_seeds_for_all = 10,
      .required_events = {"program that sends bytes twice"},
  };
  run_seeds(suite, first, count);
}

void run_changes(std::uint64_t first, std::uint64_t count) {
  std::set<std::uint64_t> slow_seeds;
  const auto run = [&](Seed& seed) {
    const ChangingJob job = draw_changing_job(seed);
    const Recovery recovery = measure_recovery(seed, job);
    if (!recovery.is_complete) slow_seeds.insert(seed.number());
    std::cout << gradwire::formatted(
        "seed {}: {}after {} steps, speed {:.2f} of a new job and {:.2f} of plain sockets; {}; {} "
        "hints\n",
        seed.number(), recovery.is_complete ? "" : "TOO SLOW: ", recovery.steps,
        recovery.of_new_job, recovery.of_plain_sockets, describe(job),
        has_hints(seed) ? "with" : "without");
  };
  const Suite suite{
      .name = "changes",
      .run = run,
      .min_seeds_for_all = 10,
      .required_events = {"long_round_trip", "program that uses the history"},
  };
  run_seeds(suite, first, count);
  fail_if_any(slow_seeds);
}

void run_steady(std::uint64_t first, std::uint64_t count) {
  std::set<std::uint64_t> slow_seeds;
  std::vector<double> hinted_speeds;
  const auto run = [&](Seed& seed) {
    const Program program = draw_steady_path_program(seed);
    const SteadySpeeds speeds = measure_steady_speeds(seed, program);
    const bool is_slow = speeds.of_plain_sockets < kMinSpeedOfPlainSockets;
    if (is_slow) slow_seeds.insert(seed.number());
    if (has_hints(seed)) hinted_speeds.push_back(speeds.of_references);
    std::cout << gradwire::formatted(
        "seed {}: {}speed {:.2f} of references alone and {:.2f} of plain sockets; {}; {} hints\n",
        seed.number(), is_slow ? "TOO SLOW: " : "", speeds.of_references, speeds.of_plain_sockets,
        describe_steady_path(program), has_hints(seed) ? "with" : "without");
  };
  const Suite suite{
      .name = "steady",
      .run = run,
      .min_seeds_for_all = 10,
      .required_events = {"program that uses the history"},
  };
  run_seeds(suite, first, count);
  fail_if_any(slow_seeds);
  if (hinted_speeds.size() < kMinJobsForMean) return;
  const double mean = std::reduce(hinted_speeds.begin(), hinted_speeds.end()) /
                      static_cast<double>(hinted_speeds.size());
  std::cout << gradwire::formatted("With hints, the mean speed is {:.2f} of references.\n", mean);
  if (mean < kMinMeanSpeedOfReferences)
    throw std::runtime_error("the jobs with hints are too slow");
}

}  // namespace

int main(int count, char** arguments) try {
  const std::string only = count == 4 ? arguments[3] : "";
  const std::set<std::string> suites{"faults", "programs", "nodes", "late", "changes", "steady"};
  if (count != 3 && !suites.contains(only))
    throw std::invalid_argument(
        "expected FIRST_SEED COUNT [faults|programs|nodes|late|changes|steady]");
  // Returning memory to the kernel between seeds would take most of the time.
  for (const int threshold : {M_MMAP_THRESHOLD, M_TRIM_THRESHOLD})
    ::mallopt(threshold, threshold == M_MMAP_THRESHOLD ? 32'000'000 : 1'000'000'000);
  const std::uint64_t first = std::stoull(arguments[1]);
  const std::uint64_t seeds = std::stoull(arguments[2]);
  if (only.empty() || only == "faults") run_faults(first, seeds);
  if (only.empty() || only == "programs") run_programs(first, seeds);
  if (only == "nodes") run_nodes(first, seeds);
  if (only == "late") run_late(first, seeds);
  if (only == "changes") run_changes(first, seeds);
  if (only == "steady") run_steady(first, seeds);
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 2;
}
