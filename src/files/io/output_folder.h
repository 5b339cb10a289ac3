// Recreates a tree of folders.
#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "files/io/access.h"
#include "files/io/attributes.h"

namespace gradwire::files {

/// By path relative to the root, which is ".".
using Folders = std::map<std::string, Attributes>;

/// Folders that exist already keep their mode. Members throw Error(io).
class OutputFolder {
 public:
  /// A read-only folder of the user's is made writable meanwhile if `overwrite` is set, or if the
  /// folder that it copies is read-only too.
  OutputFolder(const std::string& root, Folders folders, bool overwrite)
      : root_(root), folders_(std::move(folders)), overwrite_(overwrite) {}
  ~OutputFolder();
  OutputFolder(const OutputFolder&) = delete;
  OutputFolder& operator=(const OutputFolder&) = delete;
  OutputFolder(OutputFolder&&) = delete;
  OutputFolder& operator=(OutputFolder&&) = delete;

  /// Creates the folders that lead to a file and returns its path. Follows no symbolic link below
  /// the root.
  std::string prepare(const std::filesystem::path& relative);
  /// Limits who may enter a folder, if it is yet to be created or adopted.
  void limit(const std::string& relative, const Access& access) { limits_[relative] &= access; }
  /// What the folders from the root down to a prepared file leave to that file to enforce.
  Access beyond(Access access, const std::filesystem::path& relative) const;
  /// Treats the root, which the caller has just created, as if prepare() had done that.
  void adopt_root() { adopt(".", root_); }
  /// Makes new subfolders take the access rights of the root. The caller holds its lock.
  void inherit_access() { inherits_access_ = true; }
  /// Creates the folders that hold no file.
  void create_empty();
  /// Creates those too, then sets modes and times. Call it after the last file is written.
  void finish();

 private:
  void adopt(const std::filesystem::path& relative, const std::string& path);
  void create_all(const std::filesystem::path& relative);
  void create(const std::filesystem::path& relative);

  std::filesystem::path root_;
  Folders folders_;
  std::map<std::string, Access> limits_;
  bool overwrite_;
  bool inherits_access_ = false;
  std::vector<std::pair<std::string, mode_t>> unlocked_;
  std::vector<std::pair<std::string, Attributes>> created_;  ///< parents first
};

}  // namespace gradwire::files
