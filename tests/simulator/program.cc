#include "program.h"

#include <algorithm>
#include <bit>

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

constexpr std::size_t kMinTensorBytes = 4096;
constexpr std::size_t kMaxTensorBytes = std::size_t{64} << 20U;
constexpr std::size_t kDefaultBufferBytes = std::size_t{4} << 20U;
/// NCCL gives a channel at least about this much of an operation.
constexpr std::size_t kMinChannelBytes = std::size_t{64} << 10U;
/// A slight change touches one word in this many.
constexpr std::size_t kChangeInterval = 16;

std::size_t in_words(std::size_t bytes) { return bytes / 8 * 8; }

/// Most programs are small, which keeps a seed cheap. Their buffers are often scaled down too.
std::size_t draw_step_bytes(Seed& seed) {
  if (seed.one_in(400)) return seed.between(16e6, 1.2 * kMaxTensorBytes);
  return seed.one_in(12) ? seed.between(2e6, 16e6) : seed.between(30e3, 2e6);
}

Program draw_setting(Seed& seed, std::size_t step_bytes) {
  Program program;
  const std::size_t scale = step_bytes > 8'000'000 ? 1 : seed.among({1, 4, 16});
  program.buffer_bytes = kDefaultBufferBytes / scale;
  program.channels = seed.among({1, 2, 2, 4, 8});
  program.gpu_bytes_per_s = seed.among({2e9, 20e9});
  program.launch_time = seed.between(5us, 300us);
  program.endings = {
      seed.among({Ending::destroy, Ending::exit, Ending::abort}),
      seed.among({Ending::destroy, Ending::exit, Ending::abort}),
  };
  Network::Settings& link = program.machine.link;
  link.path.bytes_per_s = static_cast<double>(seed.between(12.5e6, 1.25e9));
  link.path.round_trip = seed.between(50us, 40ms);
  link.path.handshake_wait = handshake_wait_of(seed);
  // Linux's default limits are 4 and 6 MiB.
  link.send_buffer = program.buffer_bytes / seed.among({1, 1, 2, 4});
  link.receive_buffer = program.buffer_bytes * seed.among({6, 6, 3, 1}) / 4;
  program.process.options.threads = seed.among({1, 1, 1, 3});
  program.process.budget_segments = 512;
  program.process.lifetime = 300s;
  return program;
}

Operation draw_operation(Seed& seed, const Program& program, std::size_t bytes) {
  using enum Operation::Kind;
  using Data = Tensor::Kind;
  Operation operation;
  operation.kind = seed.among({collective, collective, broadcast, broadcast, send, send, swap});
  // A swap finishes only if the kernel buffers it.
  if (operation.kind == swap && 2 * bytes > program.machine.link.receive_buffer)
    operation.kind = send;
  operation.root = seed.among({0, 0, 0, 1});
  operation.channels = std::clamp<std::size_t>(bytes / kMinChannelBytes, 1, program.channels);
  operation.tensor = {
      .kind = seed.among({
          Data::fresh,
          Data::repeated,
          Data::repeated,
          Data::slightly_changed,
          Data::partly_repeated,
      }),
      .name = seed.bits(),
      .bytes = in_words(bytes),
      .repeated_bytes = in_words(seed.between(kMinTensorBytes, static_cast<double>(bytes) + 1)),
      .is_compressible = seed.one_in(3),
  };
  return operation;
}

/// Returns runs of like operations, as a model's layers give.
std::vector<Operation> draw_step(Seed& seed, const Program& program, std::size_t step_bytes) {
  std::vector<Operation> step;
  const std::size_t runs = seed.among({1, 1, 2, 4});
  const std::size_t run_bytes = std::clamp(step_bytes / runs, kMinTensorBytes, kMaxTensorBytes);
  for (std::size_t run = 0; run < runs; ++run) {
    const std::size_t count =
        std::min(seed.one_in(3) ? 1 : seed.between(1, 60), run_bytes / kMinTensorBytes);
    Operation operation = draw_operation(seed, program, run_bytes / count);
    for (std::size_t i = 0; i < count; ++i) {
      operation.tensor.name = seed.bits();
      step.push_back(operation);
    }
  }
  return step;
}

/// A rank's delays matter most where they are near a transfer's time or a round trip.
Time draw_delay(Seed& seed, const Program& program, std::size_t bytes) {
  const Path& path = program.machine.link.path;
  if (seed.one_in(8)) return seed.between(10ms, 1s);
  const Time unit = seed.one_in(2) ? path.round_trip : transfer_time(path, bytes);
  return seed.between(unit / 4, unit * 8);
}

void add_delays(Seed& seed, Program& program, int rank) {
  enum class Habit : std::uint8_t { punctual, sometimes_late, late_in_each_step, always_late };
  using enum Habit;
  const Habit habit = seed.among({punctual, sometimes_late, late_in_each_step, always_late});
  const std::size_t per_step = program.operations.size() / program.steps;
  const Time usual = draw_delay(seed, program, program.operations.front().tensor.bytes);
  for (std::size_t i = 0; i < program.operations.size(); ++i) {
    Operation& operation = program.operations[i];
    Time& delay = operation.delays.at(rank);
    if (habit == always_late || (habit == late_in_each_step && i % per_step == 0)) delay = usual;
    if (habit == sometimes_late && seed.one_in(2 * per_step))
      delay = draw_delay(seed, program, operation.tensor.bytes);
  }
}

Program draw_steady_program(Seed& seed) {
  using enum Operation::Kind;
  using Data = Tensor::Kind;
  Program program = draw_setting(seed, 0);
  program.is_steady = true;
  program.steps = 5;
  if (seed.one_in(3)) {
    program.steps = 8;
    (seed.one_in(2) ? program.late_step : program.lossy_step) = 4;
  }
  // One channel's repeats would delay another's references, whose receiver then seems late.
  program.channels = program.lossy_step ? 1 : seed.among({1, 2});
  // Only then does a message have several pieces, of which the last may be new.
  const bool has_long_messages = seed.one_in(4);
  program.buffer_bytes = kDefaultBufferBytes / (has_long_messages ? 4 : 8);
  Network::Settings& link = program.machine.link;
  link.send_buffer = program.buffer_bytes / 4;
  link.receive_buffer = program.buffer_bytes;
  link.path.bytes_per_s = static_cast<double>(seed.between(5e6, 40e6));
  // The smallest window, that of a send, then takes at least eight round trips to cross the link.
  link.path.round_trip = seed.between(20us, transfer_time(link.path, program.buffer_bytes / 32));

  Operation operation = draw_operation(seed, program, 2 * program.channels * program.buffer_bytes);
  operation.kind = has_long_messages ? collective : seed.among({collective, broadcast, send});
  operation.root = 0;
  Tensor& tensor = operation.tensor;
  tensor.kind = seed.among({Data::repeated, Data::slightly_changed, Data::partly_repeated});
  // Deltas that are lost can use up the credit of so short a program.
  if (program.lossy_step) tensor.kind = Data::repeated;
  tensor.repeated_bytes = tensor.bytes - in_words(has_long_messages ? seed.between(135e3, 200e3)
                                                                    : seed.between(4e3, 60e3));
  repeat_step(program, {operation});
  if (program.late_step) program.operations.at(*program.late_step).delays[1] = 10s;
  return program;
}

/// Both passes gather each layer's weights, and the backward pass also reduces its gradients.
std::vector<Operation> draw_sharded_step(Seed& seed, std::size_t shard_bytes) {
  using enum Tensor::Kind;
  constexpr std::size_t kLayers = 4;
  const auto collective = [&](Tensor::Kind kind, std::size_t bytes) {
    return Operation{
        .tensor =
            {
                .kind = kind,
                .name = seed.bits(),
                .bytes = in_words(bytes),
                .is_compressible = true,
            },
    };
  };
  // With LoRA, the weights are frozen and the gradients are small.
  const bool is_lora = seed.one_in(3);
  std::vector<Operation> step;
  while (step.size() < kLayers)
    step.push_back(collective(is_lora ? repeated : slightly_changed, shard_bytes));
  for (std::size_t layer = kLayers; layer > 0; --layer) {
    step.push_back(step[layer - 1]);
    step.push_back(collective(fresh, is_lora ? shard_bytes / 16 : shard_bytes));
  }
  return step;
}

}  // namespace

void fill(std::span<std::uint8_t> out, const Tensor& tensor, int rank, std::size_t step,
          std::size_t offset) {
  using enum Tensor::Kind;
  std::size_t constant_bytes = tensor.kind == fresh ? 0 : tensor.bytes;
  if (tensor.kind == partly_repeated) constant_bytes = tensor.repeated_bytes;
  const std::uint64_t constant = Seed(tensor.name + rank).bits();
  const std::uint64_t changing = Seed(constant + step).bits();
  // These masks leave bf16 values with the exponents of a few octaves.
  const std::uint64_t kept = tensor.is_compressible ? 0x81FF81FF81FF81FFU : UINT64_MAX;
  const std::uint64_t set = tensor.is_compressible ? 0x3C003C003C003C00U : 0;
  for (std::size_t at = 0; at < out.size(); at += 8) {
    const std::size_t position = offset + at;
    std::uint64_t word = Seed::mix((position < constant_bytes ? constant : changing) + position);
    const bool changes = tensor.kind == slightly_changed && word % kChangeInterval == 0;
    word = (std::rotl(word, 32) & kept) | set;
    store(&out[at], changes ? word + step : word);
  }
}

void repeat_step(Program& program, const std::vector<Operation>& step) {
  for (std::size_t number = 0; number < program.steps; ++number) {
    for (Operation operation : step) {
      operation.step = number;
      program.operations.push_back(operation);
    }
  }
}

Program draw_program(Seed& seed) {
  if (seed.one_in(10)) return draw_steady_program(seed);
  const std::size_t step_bytes = draw_step_bytes(seed);
  Program program = draw_setting(seed, step_bytes);
  program.steps = 3 + seed.below(step_bytes > 2'000'000 ? 3 : 8);
  repeat_step(program, draw_step(seed, program, step_bytes));
  for (const int rank : {0, 1}) add_delays(seed, program, rank);
  return program;
}

Program draw_late_program(Seed& seed) {
  Program program = draw_setting(seed, 0);
  program.steps = kFirstWarmStep + 5;
  program.channels = 1;
  // A whole shard fits into these buffers, so a rank can send it before its peer arrives.
  program.buffer_bytes = kDefaultBufferBytes;
  Network::Settings& link = program.machine.link;
  link.send_buffer = link.receive_buffer = kDefaultBufferBytes;
  link.path.bytes_per_s = static_cast<double>(seed.between(5e6, 40e6));
  link.path.round_trip = seed.between(50us, 500us);
  const std::size_t shard_bytes = seed.between(250e3, 600e3);
  repeat_step(program, draw_sharded_step(seed, shard_bytes));

  // A sender outwaits the shorter of these delays, and gives up during the longer ones.
  const Time unit = transfer_time(link.path, shard_bytes);
  const Time longest = seed.between(unit / 2, unit * 4);
  for (Operation& operation : program.operations) {
    if (operation.tensor.kind == Tensor::Kind::fresh) continue;
    for (Time& delay : operation.delays) delay = Time(seed.below(longest.count()));
  }
  return program;
}

}  // namespace gradwire::simulator
