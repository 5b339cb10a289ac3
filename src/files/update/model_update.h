// Brings a local checkpoint to a version of a store, for `gradwire checkout` and for Python.
#pragma once

#include "files/io/listener.h"
#include "files/versions/local_tensors.h"
#include "files/versions/stored_file.h"

namespace gradwire::files {

/// Gets the version's names, and returns those to use by the checkpoint's names for them.
using Rename = std::function<std::map<std::string, std::string>(const std::vector<std::string>&)>;

struct UpdateRequest {
  std::filesystem::path output;
  bool is_folder = false;
  std::filesystem::path start;  ///< another file or folder to continue from, or empty
  std::optional<std::uint64_t> version;
  int threads = 1;
  bool may_replace = true;
  bool may_drop_tensors = false;  ///< An output file with other tensors is overwritten.
  bool is_subset = false;         ///< The checkpoint may lack tensors of the version.
  /// Reads the first 32 bytes of a file. It is set for a store that may be remote, so that a
  /// checkpoint is hashed before anything is fetched.
  Fetch fetch_start;
  Rename rename;
  LocalParser parse_local;
  /// If set, it writes raw data, and any output file that is not named like safetensors.
  std::function<void(const FrameFile&, const Access&)> write_other_file;
  Listener listener;
};

struct UpdateResult {
  VersionFile version;
  std::vector<VersionFile> used;     ///< oldest first; empty if local files had the whole version
  std::vector<std::string> skipped;  ///< the version's tensors that were not written
  std::vector<std::string> unreadable;
  std::vector<std::filesystem::path> not_copied;  ///< relative to `start`
  bool is_part_of_folder = false;  ///< The output file has only the weights of a published folder.
};

/// Replaces all files that differ, or none, while other writers wait. Afterwards Transformers loads
/// from a folder what it would load from the version. Throws Error or filesystem_error, and
/// StaleWeightsError for a file that is in the way.
UpdateResult update_checkpoint(VersionStore& store, const UpdateRequest& request);

}  // namespace gradwire::files
