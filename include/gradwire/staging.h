// Files are written under temporary names and then replace the old ones. System errors throw
// std::filesystem::filesystem_error, because callers need the error number.
#pragma once

#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <sys/stat.h>

namespace gradwire::staging {

/// Creates a file beside `path`, and returns its locked descriptor and its path. The name follows
/// from `path` and `owner`, so the next writer finds and removes what a killed one has left.
/// `owner` keeps the hosts of a network file system apart, and is ignored on a local disk.
/// `is_own` protects the caller's other temporary files, which may have no lock.
std::pair<int, std::filesystem::path> create_temporary_for(
    const std::filesystem::path& path, mode_t mode, const std::string& owner,
    const std::function<bool(const std::filesystem::path&)>& is_own);

bool is_temporary_name(std::string_view name);

/// Whether the file system is of a type that no other host can have mounted.
bool is_on_local_disk(const std::filesystem::path& path);

/// Gives an open file the owner, group, ACL and mode of `from`, if that exists. Returns false if
/// someone may have lost the right to read.
bool copy_access(const std::filesystem::path& from, int descriptor);

/// Creates a missing folder with the access rights of another. Needs the CheckpointLock.
void create_folder_like(const std::filesystem::path& path, const std::filesystem::path& like);

/// Whether a writer has left something in the folder that taking its CheckpointLock cleans up.
bool has_unfinished_update(const std::filesystem::path& folder);
/// Whether that writer was renaming files one by one, so that some may be old and others new.
bool has_mixed_files(const std::filesystem::path& folder);

/// Removes all temporary files that killed programs have left beside a file; those in use stay.
void remove_leftovers(const std::string& path);

/// False if another file has taken this path, which can happen where locks are local to a machine.
bool is_open_at(int descriptor, const std::string& path);

/// Renames the file. On a mount that cannot, copies and removes it, unless `is_atomic` is set and
/// `path` exists.
void move_into_place(const std::string& temporary, const std::string& path, bool is_atomic);

/// Makes the names in a folder survive a power cut, where the file system can do that.
void flush_folder(const std::filesystem::path& folder);

/// Replaces several files. No old file is removed before its replacement is in place.
class StagedFiles {
 public:
  /// The files below `locked_folder`, whose CheckpointLock the caller holds, change in one step.
  /// Any others, and those on other mounts, are renamed one by one after that.
  explicit StagedFiles(std::filesystem::path locked_folder) : folder_(std::move(locked_folder)) {}
  ~StagedFiles() { discard(); }
  StagedFiles(const StagedFiles&) = delete;
  StagedFiles(StagedFiles&&) = delete;
  StagedFiles& operator=(const StagedFiles&) = delete;
  StagedFiles& operator=(StagedFiles&&) = delete;

  /// Takes over a flushed temporary file and its lock. The caller closes `descriptor`.
  void add(const std::filesystem::path& temporary, const std::filesystem::path& path,
           int descriptor);
  bool has_temporary(const std::filesystem::path& path) const;
  /// Makes commit() remove a file of the folder that the new ones supersede.
  void add_obsolete(const std::filesystem::path& path) { obsolete_.push_back(path); }
  /// Gives up the files, other than weights, in whose place something is mounted. Returns a warning
  /// for each. commit() refuses to replace a file that is mounted into the folder.
  std::vector<std::pair<std::filesystem::path, std::string>> spare_mounted();
  /// `is_atomic` is passed to move_into_place(). Throws Error(io) if a file was taken away.
  void commit(bool is_atomic);
  /// Removes the files that have not been committed.
  void discard() noexcept;

 private:
  struct Entry {
    std::filesystem::path temporary, path;
    struct stat status = {};
    int lock = -1;

    bool is_intact() const;
    void discard() const noexcept;
  };

  std::filesystem::path folder_;
  std::vector<Entry> entries_;
  std::vector<std::filesystem::path> obsolete_;
};

}  // namespace gradwire::staging
