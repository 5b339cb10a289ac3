// Notices that another program changes a file.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include <sys/stat.h>

#include "gradwire/error.h"

namespace gradwire::cli {

/// Differs after a file has been written to or replaced, except through a mapping that was already
/// in use.
struct FileStamp {
  std::uint64_t device = 0;
  std::uint64_t inode = 0;
  std::int64_t size = 0;
  std::int64_t seconds = 0;
  std::int64_t nanoseconds = 0;

  bool operator==(const FileStamp&) const = default;
};

/// Only a regular file has a stamp. The path may be "-".
std::optional<FileStamp> stamp_of(const std::string& path);
std::optional<FileStamp> stamp_of(const struct stat& status);

/// Whether some process has the file open or mapped for writing. False where that is unknown: only
/// Linux tells, about a local file, to its owner or to root.
bool has_writer(const std::string& path);

class InputChanged : public Error {
 public:
  explicit InputChanged(const std::string& path);
};

/// Throws InputChanged unless the file still has this stamp, or had none.
void check_stamp(const std::string& path, const std::optional<FileStamp>& stamp);

}  // namespace gradwire::cli
