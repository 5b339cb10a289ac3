// Seeded models of what one connection of a training job carries, without the bytes.
#pragma once

#include <string_view>
#include <vector>

#include "nccl/history/fingerprint.h"

namespace gradwire::traces {

inline constexpr std::array<std::string_view, 7> kJobs{
    "fsdp", "zero3", "lora", "dpo", "rl", "f16", "ddp",
};

/// An interval of 0 turns an event off.
struct Job {
  std::string_view kind = "fsdp";  ///< one of kJobs; f16 is FSDP at a high learning rate
  std::uint64_t weight_bytes = 0;  ///< of one model on this connection
  unsigned layers = 8;
  unsigned steps = 0;
  unsigned micro_batches = 1;
  unsigned evaluation_interval = 0, checkpoint_interval = 0, pause_interval = 0;
  unsigned swap_interval = 0;  ///< after so many steps another model is loaded
  std::uint64_t seed = 1;
};

/// One tensor in one collective.
struct Transfer {
  std::uint64_t tensor = 0;
  std::uint64_t origin = 0;  ///< Tensors with the same origin are equal at a drift of 0.
  double drift = 0;          ///< the sum of the learning rates so far
  std::uint32_t blocks = 0;
  enum class Type : std::uint8_t { bf16, f16, f32 } type = Type::bf16;
};

struct Step {
  std::vector<Transfer> transfers;
  unsigned idle_seconds = 0;  ///< after them
  unsigned model_age = 0;     ///< the steps since the model was loaded
};

/// Throws std::invalid_argument for an unknown kind.
std::vector<Step> make_trace(const Job& job);
/// Returns the bytes of the distinct blocks that recur in each step.
std::uint64_t recurring_bytes(const Job& job);

nccl::history::Fingerprint fingerprint(const Transfer& transfer, std::uint32_t block);
/// Returns a block's size on the wire over its own, if the receiver holds `stored`, or nothing.
double size_fraction(const Transfer& transfer, const Transfer* stored);

}  // namespace gradwire::traces
