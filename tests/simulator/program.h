// A program for NCCL on two ranks, whose time is compared with that on plain sockets.
#pragma once

#include <optional>

#include "base/bytes.h"
#include "plugin_process.h"

namespace gradwire::simulator {

/// What a rank sends in one operation. Its content follows from these fields and the step.
struct Tensor {
  enum class Kind : std::uint8_t { fresh, repeated, slightly_changed, partly_repeated };
  Kind kind = Kind::fresh;
  std::uint64_t name = 0;
  std::size_t bytes = 0;
  std::size_t repeated_bytes = 0;  ///< the start of a partly repeated one
  bool is_compressible = false;
};

/// Fills `out` with the bytes from `offset` on. Both must be multiples of 8 bytes.
void fill(std::span<std::uint8_t> out, const Tensor& tensor, int rank, std::size_t step,
          std::size_t offset);

struct Operation {
  enum class Kind : std::uint8_t {
    collective,  ///< Both ranks send and receive, chunk by chunk.
    broadcast,
    send,
    swap,  ///< Both ranks send all their data, and only then start to receive.
  };
  Kind kind = Kind::collective;
  int root = 0;  ///< of a broadcast or a send
  Tensor tensor;
  std::size_t channels = 1;
  bool needs_peer = false;  ///< This is NCCL's hint, which may be missing or wrong.
  std::size_t step = 0;
  /// Each rank computes for this long before it starts the operation.
  PerProcess<Time> delays{};
};

/// How a rank leaves after its last operation.
enum class Ending : std::uint8_t { destroy, exit, abort };

/// From this step on, the data that a program repeats is in the history.
inline constexpr std::size_t kFirstWarmStep = 3;

struct Program {
  MachineSettings machine;
  ProcessSettings process;
  std::size_t buffer_bytes = 0;  ///< NCCL_BUFFSIZE
  std::size_t channels = 1;
  double gpu_bytes_per_s = 1;
  Time launch_time{};
  std::vector<Operation> operations;
  std::size_t steps = 0;
  std::size_t first_warm_step = kFirstWarmStep;
  /// The link changes when the first rank begins one of these steps.
  std::map<std::size_t, Path> path_changes;
  PerProcess<Ending> endings{};

  /// These programs repeat large transfers on a slow link, so the history must gain.
  bool is_steady = false;
  /// In this step of a steady program, one rank is very late, or loses pages of its history.
  std::optional<std::size_t> late_step;
  std::optional<std::size_t> lossy_step;
};

/// Appends the operations once for each of the program's steps.
void repeat_step(Program& program, const std::vector<Operation>& step);

Program draw_program(Seed& seed);
/// Returns a job like FSDP on a slow link, whose ranks reach each layer at different times.
Program draw_late_program(Seed& seed);

}  // namespace gradwire::simulator
