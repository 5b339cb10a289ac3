// Finds and opens the checkpoint of a folder, for the library, the command and Python alike.
#pragma once

#include <map>
#include <memory>

#include "base/mapping.h"
#include "base/running_hash.h"
#include "gradwire/frame.h"
#include "store/run_folder.h"

namespace gradwire::runs {

/// Open files, which stay readable when a later save removes them. A missing one is Error(corrupt).
class HeldFiles {
 public:
  /// Returns its descriptor, or -1 if it is left for later, because a process may have only few.
  int hold(const std::filesystem::path& path);
  std::shared_ptr<const Mapping> map(const std::filesystem::path& path);
  /// The same for a lossy state. It throws Error(corrupt) unless the index has this hash for it.
  std::shared_ptr<const Mapping> map_state(const std::filesystem::path& path, std::uint64_t hash);

 private:
  std::map<std::filesystem::path, OpenFile> files_;
};

struct Archive {
  std::filesystem::path path;
  std::shared_ptr<const Mapping> file;
  std::shared_ptr<const ArchiveReader> reader;
};

struct Checkpoint {
  /// Throws unless both archives are of their full length and of one save.
  explicit Checkpoint(Generation generation);
  /// Throws unless all lossy states are there and, if it `reads` them, of this save.
  void check_states(bool reads);

  Generation files;
  HeldFiles held;
  Archive model, training;
  Index index;
};

struct Search {
  std::optional<Checkpoint> checkpoint;
  std::string warning;   ///< It tells what was passed over.
  bool is_sure = false;  ///< Nothing was amiss that a save at the same time could explain.
};

/// Opens the newest whole generation, or else the newest that lacks only lossy states. If there is
/// none it throws, unless no save has ever been finished or the folder has the files of 0.18.
Search find_checkpoint(const std::filesystem::path& folder);
/// The same for programs that need named tensors. It throws Error(unsupported) for one of 0.18.
Search find_archives(const std::filesystem::path& folder);

/// Adds the checksums among whole sections of an archive to the hash that Index::model_hash keeps.
void hash_checksums(ByteSpan sections, RunningHash& hash);

/// Runs the work, and puts the path before the message of its Error.
template <typename Work>
auto naming_file(const std::filesystem::path& path, const Work& work) {
  try {
    return work();
  } catch (const Error& error) {
    throw Error(error.kind(), path.string() + ": " + error.what());
  }
}

}  // namespace gradwire::runs
