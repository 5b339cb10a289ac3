#include "steady_path.h"

#include "base/formatted.h"
#include "race.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// The estimate of the rate doubles twelve times in this time, unless it is measured again.
constexpr Time kSteadyTime = 60s;
/// Buffers and rates are an eighth of the usual ones, which makes a seed cheap.
constexpr std::size_t kSteadyBufferBytes = std::size_t{512} << 10U;
constexpr std::size_t kSettlingSteps = 12;

/// NCCL refills a channel's buffer only once its references have been acknowledged.
Time time_as_references(const Operation& operation, const Path& path) {
  const std::size_t window_bytes = operation.channels * kSteadyBufferBytes;
  return path.round_trip * ((operation.tensor.bytes + window_bytes - 1) / window_bytes);
}

}  // namespace

Program draw_steady_path_program(Seed& seed) {
  Program program;
  program.buffer_bytes = kSteadyBufferBytes;
  program.channels = seed.among({1, 2});
  program.gpu_bytes_per_s = 20e9;
  program.launch_time = seed.between(5us, 300us);
  program.process.budget_segments = 512;
  program.process.lifetime = 300s;

  const std::size_t messages = seed.among({1, 2, 4, 4, 8});
  Operation gather{
      .tensor =
          {
              .kind = Tensor::Kind::repeated,
              .bytes = program.channels * messages * kSteadyBufferBytes / 4,
              .is_compressible = true,
          },
      .channels = program.channels,
  };
  Path path{.round_trip = seed.between(40ms, 120ms), .handshake_wait = handshake_wait_of(seed)};
  // The weights would take 3 to 12 times as long as their references.
  const double gain = 1e-2 * static_cast<double>(seed.between(300, 1200));
  const Time gather_time = time_as_references(gather, path);
  path.bytes_per_s = static_cast<double>(gather.tensor.bytes) / (gain * in_seconds(gather_time));
  program.machine.link = {
      .path = path,
      .send_buffer = kSteadyBufferBytes,
      .receive_buffer = kSteadyBufferBytes * 6 / 4,
  };

  std::vector<Operation> step(2, gather);
  for (Operation& layer : step) layer.tensor.name = seed.bits();
  program.first_warm_step = kSettlingSteps;
  program.steps = kSettlingSteps + kSteadyTime / (step.size() * gather_time);
  repeat_step(program, step);
  return program;
}

SteadySpeeds measure_steady_speeds(Seed& seed, const Program& program) {
  Time ideal{};
  for (const Operation& operation : program.operations) {
    if (operation.step >= program.first_warm_step)
      ideal += time_as_references(operation, program.machine.link.path);
  }
  const auto [plain, plugin] = race_warm_steps(seed, program);
  return {
      .of_references = in_seconds(ideal) / in_seconds(plugin),
      .of_plain_sockets = in_seconds(plain) / in_seconds(plugin),
  };
}

std::string describe_steady_path(const Program& program) {
  const Path& path = program.machine.link.path;
  return formatted("{:.1f} Mbit/s and {:.0f} ms, {} x {} KiB", 8e-6 * path.bytes_per_s,
                   1e3 * in_seconds(path.round_trip), program.channels,
                   program.operations.front().tensor.bytes / program.channels >> 10U);
}

}  // namespace gradwire::simulator
