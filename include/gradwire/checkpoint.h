// The rules for writing a version's tensors into a local checkpoint. The command and Python take
// the lock, ask for a plan and write what it lists.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "gradwire/error.h"
#include "gradwire/model_folder.h"
#include "gradwire/safetensors.h"

namespace gradwire::staging {
class LockFile;
}

namespace gradwire::versioning {

/// Makes the writers of a checkpoint take turns, on all hosts, by a lock file in its folder.
class CheckpointLock {
 public:
  /// With `waits_for_readers` it also takes flock() on the folder, which readers can share, and
  /// removes abandoned temporary files.
  CheckpointLock(std::filesystem::path output, bool is_folder, bool waits_for_readers = true);
  ~CheckpointLock();
  CheckpointLock(const CheckpointLock&) = delete;
  CheckpointLock(CheckpointLock&&) = delete;
  CheckpointLock& operator=(const CheckpointLock&) = delete;
  CheckpointLock& operator=(CheckpointLock&&) = delete;

  /// Creates a missing output folder, and cleans up after a killed writer. It may be called twice.
  /// `while_waiting` may throw to give up. After three seconds, `announce` gets a message for the
  /// user. Throws Error(io) after an hour.
  void acquire(
      const std::function<void()>& while_waiting = [] {},
      const std::function<void(const std::string&)>& announce = nullptr);
  /// It is empty unless the lock is held. A folder that cannot be written is not locked.
  std::filesystem::path lock_file() const;
  /// Also removes a folder that acquire() has created, if it is still empty.
  void release() noexcept;

 private:
  bool try_exclude_readers(const std::filesystem::path& folder);
  bool try_acquire();

  std::filesystem::path output_;
  bool is_folder_;
  bool waits_for_readers_;
  std::unique_ptr<staging::LockFile> file_;
  bool has_created_ = false;
  int descriptor_ = -1;
};

/// A tensor of a version, under the name that the checkpoint has for it.
struct OfferedTensor {
  safetensors::Entry entry;
  std::size_t original = 0;  ///< Tied tensors have this number in common.
};

/// Returns the checkpoint's name for each name of a version, or that name itself if it has no
/// unique match. Names may differ by wrappers such as DDP's, by the prefix of a base model, and by
/// the former parameter names that Transformers translates.
std::map<std::string, std::string> match_names(const std::vector<std::string>& offered,
                                               const std::vector<std::string>& held);

struct CheckpointPlan {
  std::map<std::filesystem::path, safetensors::Header> shards;  ///< The key is the path to write.
  /// The files of the start folder that the output lacks, relative to both.
  std::vector<std::filesystem::path> copied, not_copied;
  /// The version's tensors that neither have a place nor are tied to one that has.
  std::vector<std::string> unplaced;
  std::vector<std::pair<std::filesystem::path, std::string>> warnings;
  // NOLINTBEGIN(readability-redundant-member-init): Initializer lists may leave these out.
  /// The tensors of `shards` that the version lacks, with the file and offset of their data.
  std::map<std::string, std::pair<std::filesystem::path, std::uint64_t>> kept = {};
  /// The output's shards that the new index no longer names.
  std::vector<std::filesystem::path> obsolete = {};
  /// If the output has a model, new files get the access rights of this file of it.
  std::filesystem::path access_like = {};
  // NOLINTEND(readability-redundant-member-init)
};

/// Whether a file of tensors is named like a form of the whole model, or like its training state.
bool is_named_like_model(const std::filesystem::path& relative);

/// Plans what goes with a version that has a whole folder, and so needs no `shards`. `files` are
/// relative to that folder, and `tensors` are the names of its weights. `start` may be empty.
CheckpointPlan plan_folder(const std::vector<std::filesystem::path>& files,
                           const std::vector<std::string>& tensors,
                           const std::filesystem::path& output, const std::filesystem::path& start);

/// The output holds a file that a loader would combine with the new weights.
class StaleWeightsError : public Error {
 public:
  explicit StaleWeightsError(const std::string& message)
      : Error(ErrorKind::invalid_argument, message) {}
};

/// A model folder, or a .safetensors file, which is a model of one shard.
class Checkpoint {
 public:
  /// Reads the headers of `output` or, if that has no model, of `start`, which may be empty.
  /// Throws Error(invalid_argument) if a folder is wanted and neither has a model.
  Checkpoint(std::filesystem::path output, std::filesystem::path start, bool is_folder);

  /// The tensors that it has. Without any, it takes all of a version.
  std::vector<std::string> names() const;

  /// Throws Error(invalid_argument) if a tensor would be lost or keep its old values. A folder's
  /// configuration describes its tensors, so their dtypes and shapes must stay. A file has none,
  /// so it follows the version with a warning, and gains tensors unless `is_subset`.
  /// With `may_keep`, the version may lack tensors that Transformers does not load, and the caller
  /// copies those of CheckpointPlan::kept.
  CheckpointPlan plan(const std::vector<OfferedTensor>& version, bool is_subset = false,
                      bool may_keep = false) const;
  /// Returns a tensor that the version lacks although it may not be kept.
  std::optional<std::string> lost_tensor(const std::vector<OfferedTensor>& version) const;

 private:
  class Planner;

  std::filesystem::path output_, start_;
  bool is_folder_;
  LocalModel model_;
  std::map<std::string, safetensors::Header> headers_;  ///< It lacks missing and damaged shards.
};

}  // namespace gradwire::versioning
