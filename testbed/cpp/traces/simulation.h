// Runs a trace through the plugin's own planner, index and policies, on a virtual clock.
#pragma once

#include "nccl/history/planner.h"
#include "traces/trace.h"

namespace gradwire::traces {

using nccl::history::Footprint;

inline constexpr std::uint64_t kUnlimited = std::uint64_t{1} << 50U;
/// These steps after a model is loaded do not count towards the bytes.
inline constexpr unsigned kWarmUpSteps = 3;
/// The weights of ZeRO-3's first step, or of an earlier model, may stay for so many steps.
inline constexpr unsigned kStepsToEvict = 40;

struct StepResult {
  double bytes = 0, sent = 0, as_references = 0, as_deltas = 0;
  Footprint peak, demand;  ///< The peak is what the budget counts.
};

struct Result {
  std::vector<StepResult> steps;
  double over_oracle = 0;  ///< bytes after warm-up, over an oracle with the same peak of memory
  /// The memory at the fuller end over the recurring weights: its peak once earlier weights had
  /// time to go (in a short trace, that of the last step), and its peak at any time.
  double memory = 0, peak_memory = 0;
  double demand = 0;  ///< the largest estimate for either end, over the recurring weights
  std::size_t index_bytes = 0, recurring_bytes = 0;
  double longest_message_s = 0;  ///< the planner's CPU time for 32 blocks, if it was measured
};

/// The counters of traffic and segments wrap around early in the run, and message numbers pass
/// 2^32. Throws std::logic_error if a plan uses a slot that holds something else.
Result simulate(const Job& job, Footprint budget = {.sender = kUnlimited, .receiver = kUnlimited},
                bool measures_time = false);

}  // namespace gradwire::traces
