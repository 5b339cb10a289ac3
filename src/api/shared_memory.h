// Which tensors have elements in common.
#pragma once

#include <span>
#include <vector>

#include "gradwire/sparing.h"

namespace gradwire::api {

struct SharedMemory {
  std::vector<std::size_t> tensors;
  bool are_tied = true;  ///< all are the same view, or there is only one
};

/// Puts each tensor into one group. Views that only interleave, such as the column slices of a
/// matrix, stay apart; where that cannot be shown, they count as overlapping.
std::vector<SharedMemory> shared_memory_groups(std::span<const TensorOutline> tensors);

/// Whether a view repeats elements, or has gaps between runs of less than kLeastRunBytes. Such a
/// view cannot stand for its own bytes of a checkpoint file.
bool is_scattered(const TensorOutline& tensor);

}  // namespace gradwire::api
