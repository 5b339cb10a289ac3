#include "changes.h"

#include <algorithm>

#include "base/formatted.h"
#include "race.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// A job has recovered at this share of the speed of a new job, and of plain sockets.
constexpr double kRecoveredSpeed = 0.85;
/// The estimate of the rate doubles with every 5 s of round trips, and may need six doublings. A
/// sample from a congestion window that is still small then renews it, so that can repeat.
constexpr Time kMaxRecoveryTime = 120s;
/// Most jobs recover within these steps, which keeps their seeds cheap.
constexpr std::size_t kFirstRecoverySteps = 100;
constexpr std::size_t kLayersPerStep = 4;
constexpr std::size_t kTimedSteps = 40;
/// This stands for Linux's five minutes, which would make a seed too expensive.
constexpr Time kMinRoundTripLifetime = 2s;

double draw_rate(Seed& seed, bool is_fast) {
  return static_cast<double>(is_fast ? seed.between(100e6, 1.25e9) : seed.between(1e6, 6e6));
}

Time draw_round_trip(Seed& seed, bool is_far) {
  if (is_far) return seed.between(40ms, 100ms);
  return seed.one_in(2) ? seed.between(2ms, 15ms) : seed.between(50us, 500us);
}

std::vector<Operation> draw_layers(Seed& seed, std::size_t channels) {
  using Data = Tensor::Kind;
  Operation operation{
      .kind = seed.one_in(8) ? Operation::Kind::broadcast : Operation::Kind::collective,
      .tensor =
          {
              .kind = seed.among({Data::repeated, Data::repeated, Data::slightly_changed}),
              .bytes = seed.between(128e3, 512e3) / 8 * 8,
              .is_compressible = seed.one_in(2),
          },
      .channels = channels,
  };
  std::vector<Operation> layers;
  while (layers.size() < kLayersPerStep) {
    operation.tensor.name = seed.bits();
    layers.push_back(operation);
  }
  return layers;
}

/// Returns how many steps take this long, if each layer waits for a reply or else for the link.
std::size_t steps_in(Time time, const ChangingJob& job, const Path& path) {
  const Time sending = transfer_time(path, job.layers.front().tensor.bytes);
  return time / (kLayersPerStep * (path.round_trip + (path.round_trip < 1ms ? sending : 0ns)));
}

Program with_timed_steps(Program program, const ChangingJob& job) {
  program.first_warm_step = program.steps;
  program.steps += kTimedSteps;
  repeat_step(program, job.layers);
  return program;
}

Program with_changes(const ChangingJob& job, std::size_t recovery_steps) {
  Program program = job.setting;
  for (const Path& path : job.later_paths) {
    program.path_changes[program.steps] = path;
    const std::size_t passing_steps =
        std::min(steps_in(3 * kMinRoundTripLifetime, job, path), kFirstRecoverySteps);
    program.steps += &path == &job.later_paths.back() ? recovery_steps : passing_steps;
  }
  return with_timed_steps(program, job);
}

Program started_on_last_path(const ChangingJob& job) {
  Program program = job.setting;
  program.machine.link.path = job.later_paths.back();
  program.steps = kTimedSteps;
  return with_timed_steps(program, job);
}

std::string describe_path(const Path& path) {
  return formatted("{:.0f} Mbit/s and {:.2f} ms", 8e-6 * path.bytes_per_s,
                   1e3 * in_seconds(path.round_trip));
}

}  // namespace

ChangingJob draw_changing_job(Seed& seed) {
  const bool is_fast = seed.one_in(3);
  const bool is_far = seed.one_in(2);
  const Path first{
      .bytes_per_s = draw_rate(seed, is_fast),
      .round_trip = draw_round_trip(seed, is_far),
      .handshake_wait = handshake_wait_of(seed),
      .min_round_trip_lifetime = kMinRoundTripLifetime,
  };
  Path second = first;
  const std::size_t change = seed.below(3);
  if (change != 0) second.bytes_per_s = draw_rate(seed, !is_fast);
  if (change != 1) second.round_trip = draw_round_trip(seed, !is_far);

  ChangingJob job;
  job.later_paths = {second};
  // The first link may come back, as when a queue drains that has outlasted TCP's memory.
  if (seed.one_in(4)) job.later_paths.push_back(first);
  Program& setting = job.setting;
  setting.buffer_bytes = std::size_t{4} << 20U;
  setting.channels = seed.among({1, 2});
  setting.gpu_bytes_per_s = 20e9;
  setting.launch_time = seed.between(5us, 300us);
  setting.process.budget_segments = 512;
  setting.process.lifetime = 300s;
  setting.machine.link = {
      .path = first,
      .send_buffer = setting.buffer_bytes,
      .receive_buffer = setting.buffer_bytes * 6 / 4,
  };
  setting.steps = kFirstWarmStep + seed.below(8);
  job.layers = draw_layers(seed, setting.channels);
  return job;
}

Recovery measure_recovery(Seed& seed, const ChangingJob& job) {
  const Time of_new_job = race_warm_steps(seed, started_on_last_path(job)).plugin;
  // Whether a root gets to use the history depends on its backlog and on its trials of sockets, so
  // two of its jobs differ widely even on a steady link.
  const bool is_repeatable = job.layers.front().kind == Operation::Kind::collective;
  const std::size_t max_steps = steps_in(kMaxRecoveryTime, job, job.later_paths.back());
  Recovery recovery;
  while (!recovery.is_complete && recovery.steps < max_steps) {
    recovery.steps = std::min(std::max(4 * recovery.steps, kFirstRecoverySteps), max_steps);
    const auto [plain, plugin] = race_warm_steps(seed, with_changes(job, recovery.steps));
    recovery.of_new_job = in_seconds(of_new_job) / in_seconds(plugin);
    recovery.of_plain_sockets = in_seconds(plain) / in_seconds(plugin);
    recovery.is_complete = recovery.of_plain_sockets >= kRecoveredSpeed &&
                           (recovery.of_new_job >= kRecoveredSpeed || !is_repeatable);
  }
  return recovery;
}

std::string describe(const ChangingJob& job) {
  std::string text = describe_path(job.setting.machine.link.path);
  for (const Path& path : job.later_paths) text += ", then " + describe_path(path);
  return text;
}

}  // namespace gradwire::simulator
