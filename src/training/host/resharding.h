// Turns the saved lossy states of one job into those of a job with other ranks, nodes or trained
// tensors. methods/inheritance.h has the rule.
#pragma once

#include <functional>
#include <memory>

#include "training/host/saved_averager.h"

namespace gradwire::training::host {

/// The result of `save` on one rank.
struct SavedRank {
  ByteSpan bytes;
  std::shared_ptr<const void> owner;  ///< It keeps the bytes alive, unless the caller does.
};

/// The results of `save` on all ranks of a job.
struct SavedJob {
  unsigned ranks = 0;
  std::function<SavedRank(unsigned rank)> read;
};

/// Tells whether a job with these nodes and tensors is laid out as that of `saved`, so that each
/// rank takes its own state as it is. `outline` has loaded that state without its tensors.
bool has_same_layout(const SavedAverager& saved, const LossyState& outline,
                     const std::vector<LossyTensor>& tensors,
                     const std::vector<std::uint32_t>& nodes, bool may_slice);

/// Returns what that rank would have saved if its job had these nodes and tensors. It reads only
/// the states that it needs, one at a time, and throws invalid_argument unless they are of one step
/// of one run.
SavedRank reshard(const SavedJob& job, std::string_view spec,
                  const std::vector<LossyTensor>& tensors, unsigned rank,
                  const std::vector<std::uint32_t>& nodes, bool may_slice);

}  // namespace gradwire::training::host
