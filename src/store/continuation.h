// Finds the deltas that lead from local tensors to a version of a store.
#pragma once

#include <functional>

#include "gradwire/store.h"

namespace gradwire::versioning {

struct DeltaEntry {
  std::string name;
  std::uint64_t bytes = 0;
  bool needs_reference = false;
  std::uint64_t reference_hash = 0, result_hash = 0;
};

/// Walks back through the deltas until each needed entry meets a local tensor. Returns false if the
/// deltas end before that, one is in `without`, or starting from an anchor reads fewer bytes.
///
/// `open` gets the files, newest first, and returns their entries; of the first, only the needed
/// ones. `meet` takes a local tensor with the given hash for an entry of the last opened file, and
/// returns whether there is one.
bool walk_back(Index& index, std::uint64_t version, const std::vector<std::string>& without,
               const std::function<std::vector<DeltaEntry>(const VersionFile&)>& open,
               const std::function<bool(const DeltaEntry&, std::uint64_t)>& meet);

}  // namespace gradwire::versioning
