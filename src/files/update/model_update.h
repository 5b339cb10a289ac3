// Brings a local checkpoint to a version of a store. `gradwire checkout` and Python's
// update_checkpoint both call this.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "files/io/listener.h"
#include "files/update/local_tensors.h"
#include "files/update/stored_file.h"

namespace gradwire::files {

struct UpdateRequest {
  std::filesystem::path output;
  bool is_folder = false;
  std::filesystem::path start;  ///< another file or folder to continue from, or empty
  std::optional<std::uint64_t> version;
  int threads = 1;
  bool may_replace = true;
  /// The checkpoint may lack tensors of the version.
  bool is_subset = false;
  /// If set, it gets the version's names, and returns those to use by the checkpoint's names.
  std::function<std::map<std::string, std::string>(const std::vector<std::string>&)> rename;
  LocalParser parse_local;
  /// If set, it writes an output file that is no checkpoint of the version's model, or would lose
  /// tensors. Otherwise every output file is a checkpoint, and losing tensors is an error.
  std::function<void(const FrameFile&)> write_other_file;
  Listener listener;
};

struct StoreAccess {
  versioning::Index* index = nullptr;
  Fetch fetch;
  /// Reads at least the first 32 bytes of a file.
  Fetch fetch_start;
  /// Whether fetching a delta may cost more than reading the whole checkpoint once more.
  bool is_remote = false;
};

struct UpdateResult {
  VersionFile version;
  std::vector<VersionFile> used;     ///< oldest first; empty if local files had the whole version
  std::vector<std::string> skipped;  ///< the version's tensors that were not written
  std::vector<std::string> unreadable;
  std::vector<std::filesystem::path> not_copied;  ///< relative to `start`
};

/// Replaces all files that differ, or none, while other writers wait. Afterwards Transformers loads
/// from a folder what it would load from the version. Throws Error or filesystem_error, and
/// StaleWeightsError for a file that is in the way.
UpdateResult update_checkpoint(const StoreAccess& store, const UpdateRequest& request);

}  // namespace gradwire::files
