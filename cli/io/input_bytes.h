// The bytes of one input: a mapped file, or all of a pipe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "files/io/access.h"
#include "files/io/attributes.h"
#include "files/io/spool.h"
#include "files/io/text.h"
#include "io/file_stamp.h"
#include "library.h"

namespace gradwire::cli {

/// How messages call the path: "stdin" for "-".
std::string shown_input(const std::string& path);

/// Read-only bytes of a file or of stdin. Regular files are mapped, others are read to their end.
class InputBytes {
 public:
  /// Throws Error(io) when the path is missing, unreadable or a folder. With `held`, it reads that
  /// descriptor instead, whose file never changes but may lose its name.
  explicit InputBytes(const std::string& path, int held = -1);

  ByteSpan bytes() const { return bytes_; }
  /// Those of a regular file, for the file made from it.
  const std::optional<Attributes>& attributes() const { return attributes_; }
  /// That of a regular file, also on stdin.
  const Access& access() const { return access_; }
  /// Throws InputChanged if the file was modified or replaced since it was opened.
  void check_unchanged() const;

 private:
  void read_all(int descriptor);

  std::string path_;
  std::optional<FileStamp> stamp_;
  std::optional<std::uint64_t> hash_;  ///< if the file has a writer, which a stamp may not show
  std::optional<Mapping> mapping_;
  Spool spool_;
  ByteSpan bytes_;
  std::optional<Attributes> attributes_;
  Access access_;
};

}  // namespace gradwire::cli
