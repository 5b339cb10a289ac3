// Files are written under temporary names and then replace the old ones. System errors throw
// std::filesystem::filesystem_error, because callers need the error number.
#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include <sys/stat.h>

namespace gradwire::staging {

/// Creates a file beside `path`, and returns its locked descriptor and its path. The name follows
/// from `path` and `owner`, so the next writer finds and removes what a killed one has left.
/// `is_own` protects the caller's other temporary files, which may have no lock.
std::pair<int, std::filesystem::path> create_temporary_for(
    const std::filesystem::path& path, mode_t mode, const std::string& owner,
    const std::function<bool(const std::filesystem::path&)>& is_own);

bool is_temporary_name(std::string_view name);

/// Removes all temporary files that killed programs have left beside a file; those in use stay.
void remove_leftovers(const std::string& path);

/// False if another file has taken this path, which can happen where locks are local to a machine.
bool is_open_at(int descriptor, const std::string& path);

/// Renames the file. On a mount that cannot, copies and removes it, unless `is_atomic` is set and
/// `path` exists.
void move_into_place(const std::string& temporary, const std::string& path, bool is_atomic);

/// Makes the names in a folder survive a power cut, where the file system can do that.
void flush_folder(const std::filesystem::path& folder);

/// Replaces several files so that old and new ones never stand side by side, even after a crash.
class StagedFiles {
 public:
  /// If the caller holds the CheckpointLock of a folder with all the files, and its file system has
  /// links, no file is ever missing. Otherwise several old files are removed first.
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
  };

  void flush_folders() const;

  std::filesystem::path folder_;
  std::vector<Entry> entries_;
};

}  // namespace gradwire::staging
