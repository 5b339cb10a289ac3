// The folder of GradientAverager::save_checkpoint; see docs/spec/exchange-protocol.md 9.9.
//
// Each rank writes its state under a new name. Rank 0 then replaces the one file that names them,
// so a job that is killed at any moment leaves a whole checkpoint.
#pragma once

#include <filesystem>

#include "mpi/control/membership.h"
#include "training/host/resharding.h"

namespace gradwire::mpi {

/// Collective. `save` returns this rank's state, and only rank 0's `model` counts.
void write_checkpoint(Membership& ranks, const std::filesystem::path& folder, ByteSpan model,
                      const std::function<Bytes()>& save);

struct Checkpoint {
  Bytes model;
  SavedJob job;
};

/// Collective. The states are read when they are asked for.
std::optional<Checkpoint> read_checkpoint(Membership& ranks, const std::filesystem::path& folder);

}  // namespace gradwire::mpi
