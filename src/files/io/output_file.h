// One output: a file that appears whole or not at all, or stdout.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>

#include "files/io/access.h"
#include "files/io/attributes.h"
#include "files/io/flush_queue.h"
#include "files/io/listener.h"
#include "files/io/output_batch.h"
#include "files/io/spool.h"

namespace gradwire::files {

/// "." for a bare name.
std::string folder_of(const std::string& path);

struct Destination {
  std::string path;
  bool overwrite = false;
  /// Set for a path that the user gave. A symbolic link at any other path is replaced, so that
  /// nothing outside the outputs changes.
  bool follows_link = false;
  std::optional<Attributes> attributes = std::nullopt;
  /// That of all the files which the content comes from. It limits every other choice of rights.
  Access access = {};
  /// With `overwrite`, an existing file with the same content stays in place, and needs no space.
  bool keeps_same = false;
  /// On a mount that cannot rename, fail rather than write over an existing file.
  bool is_atomic = false;
  /// Called once the content is on disk, and before it gets its name; throws to prevent that.
  std::function<void()> check_inputs = [] {};
  /// If set, this gives the file its name.
  OutputBatch* batch = nullptr;
  /// If set instead, this flushes a small file and gives it its name.
  FlushQueue* queue = nullptr;
  /// If set, a replaced file keeps its mode whatever `attributes` says, and a new one gets the
  /// access rights of the file named here, if any.
  std::optional<std::string> access_like = std::nullopt;
  /// Where `access` would take readers from those rights, fail rather than warn. An existing file
  /// that `keeps_same` leaves in place is no error.
  bool keeps_readers = false;
  /// The error for an existing file ends with this.
  std::string advice = "overwrite it with -f";
};

/// The advice for a command that writes lossy data, where -f could destroy the original values.
inline constexpr const char* kLossyAdvice =
    "this command writes lossy data, so keep the existing file and choose another -o";

/// Whether the destination is stdout, a pipe or a device.
bool is_stream(const Destination& destination);

/// Writes to a temporary file in the destination's folder; commit() gives it its name. Without
/// commit() nothing of it remains. A stream cannot be taken back, so it gets nothing before
/// commit().
class OutputFile {
 public:
  /// Throws Error(io) when the path exists (unless `overwrite`) or cannot be written.
  OutputFile(const Destination& destination, const Listener& listener);
  ~OutputFile();
  OutputFile(const OutputFile&) = delete;
  OutputFile& operator=(const OutputFile&) = delete;
  OutputFile(OutputFile&&) = delete;
  OutputFile& operator=(OutputFile&&) = delete;

  void write(std::span<const std::uint8_t> bytes);
  /// Inserts bytes before all that were written. At most once, after the last write().
  void prepend(ByteSpan bytes);
  /// What write() was given, after its last call. Valid until commit().
  ByteSpan content();
  /// Replaces part of content().
  void overwrite(std::uint64_t offset, ByteSpan bytes);
  /// Flushes to disk and names the file. Throws Error(io).
  void commit();
  /// The same under another name in the same folder.
  void commit_as(const std::string& path);
  std::uint64_t size() const { return size_; }
  const std::string& path() const { return path_; }

 private:
  void choose_rights(const Destination& destination, bool exists);
  void stop_matching();
  bool equals_existing();
  void open_temporary();
  void discard() noexcept;
  [[noreturn]] void fail_write(int error) const;

  const Listener* listener_;
  std::string path_;
  std::string advice_;
  std::string temporary_;  ///< empty for a stream, or after commit()
  int descriptor_ = -1;
  bool overwrite_;
  bool is_atomic_;
  bool must_equal_existing_ = false;
  /// It is set while all bytes have matched the existing file, so that none were written.
  std::optional<Mapping> matching_;
  bool is_shared_ = false;        ///< The existing file has other names too.
  std::optional<Rights> rights_;  ///< unset if the umask decides
  bool is_too_open_ = false;      ///< The existing file has readers that a source has not.
  std::optional<std::string> closed_source_;  ///< It is closed to readers that the user expects.
  bool keeps_readers_;
  bool has_rights_ = true;
  std::optional<Mapping> mapping_;
  std::optional<Attributes> attributes_;
  std::function<void()> check_inputs_;
  OutputBatch* batch_;
  FlushQueue* queue_;
  std::uint64_t size_ = 0;
  Bytes stream_front_;
  Spool stream_;
};

}  // namespace gradwire::files
