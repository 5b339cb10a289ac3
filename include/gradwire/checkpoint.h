// The rules for writing a version's tensors into a local checkpoint. The command and Python take
// the lock, ask for a plan and write what it lists.
#pragma once

#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "gradwire/error.h"
#include "gradwire/model_folder.h"
#include "gradwire/safetensors.h"

namespace gradwire::versioning {

/// Makes the writers of a checkpoint take turns, by flock() on its folder. It does nothing where
/// the file system has no such locks.
class CheckpointLock {
 public:
  CheckpointLock(std::filesystem::path output, bool is_folder)
      : output_(std::move(output)), is_folder_(is_folder) {}
  ~CheckpointLock() { release(); }
  CheckpointLock(const CheckpointLock&) = delete;
  CheckpointLock(CheckpointLock&&) = delete;
  CheckpointLock& operator=(const CheckpointLock&) = delete;
  CheckpointLock& operator=(CheckpointLock&&) = delete;

  /// Creates a missing output folder, and cleans up after a killed writer. It may be called twice.
  /// `while_waiting` may throw to give up. Throws Error(io) after an hour.
  void acquire(const std::function<void()>& while_waiting = [] {});
  /// Also removes a folder that acquire() has created, if it is still empty.
  void release() noexcept;

 private:
  bool try_acquire();

  std::filesystem::path output_;
  bool is_folder_;
  bool has_created_ = false;
  int descriptor_ = -1;
};

/// A tensor of a version, under the name that the checkpoint has for it.
struct OfferedTensor {
  safetensors::Entry entry;
  std::size_t original = 0;  ///< Tied tensors have this number in common.
};

struct CheckpointPlan {
  std::map<std::filesystem::path, safetensors::Header> shards;  ///< The key is the path to write.
  /// The files of the start folder that the output lacks, relative to both.
  std::vector<std::filesystem::path> copied, not_copied;
  /// The version's tensors that neither have a place nor are tied to one that has.
  std::vector<std::string> unplaced;
  std::vector<std::pair<std::filesystem::path, std::string>> warnings;
};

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
  CheckpointPlan plan(const std::vector<OfferedTensor>& version, bool is_subset = false) const;

 private:
  class Planner;

  std::filesystem::path output_, start_;
  bool is_folder_;
  LocalModel model_;
  std::map<std::string, safetensors::Header> headers_;  ///< It lacks missing and damaged shards.
};

}  // namespace gradwire::versioning
