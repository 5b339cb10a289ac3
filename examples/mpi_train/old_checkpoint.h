// The checkpoints of releases up to 0.16.0, in which this program had its own LossyState.
// A new program needs none of this.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "checkpoint.h"
#include "gradwire/frame.h"

/// These are the arguments of GradientAverager::load. Without bytes, there is nothing to load.
struct SavedState {
  std::vector<std::uint8_t> bytes;
  std::optional<gradwire::LocalGroup> group;
};

/// `progress` has been read from the archive. This converts its velocity.
SavedState convert_old_checkpoint(const gradwire::ArchiveReader& archive,
                                  const Checkpoint& checkpoint, Progress& progress);
