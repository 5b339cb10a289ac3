// Turns the saved lossy states of one job into those of a job with other ranks or nodes.
//
// A lossy method's parties are nodes, whose ranks each keep some tensors or slices. So the parts of
// each old node are put together, LossyState::inherit merges those that a new node inherits, and
// each of its ranks cuts out its own part.
#pragma once

#include <functional>

#include "training/host/saved_averager.h"

namespace gradwire::mpi {

/// The results of `save` on all ranks of a job.
struct SavedJob {
  unsigned ranks = 0;
  std::function<Bytes(unsigned rank)> read;
};

/// Returns what that rank would have saved if its job had these nodes. It reads only the states
/// that it needs, and throws invalid_argument unless they are of one step of one run.
Bytes reshard(const SavedJob& job, std::string_view spec, const std::vector<LossyTensor>& tensors,
              unsigned rank, const std::vector<std::uint32_t>& nodes);

}  // namespace gradwire::mpi
