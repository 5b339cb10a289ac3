// Replaces several files so that old and new ones never stand side by side.
#pragma once

#include <string>
#include <vector>

#include "io/file_stamp.h"

namespace gradwire::cli {

/// Holds finished outputs under their temporary names. Without commit() nothing of them remains.
class OutputBatch {
 public:
  OutputBatch() = default;
  ~OutputBatch();
  OutputBatch(const OutputBatch&) = delete;
  OutputBatch& operator=(const OutputBatch&) = delete;
  OutputBatch(OutputBatch&&) = delete;
  OutputBatch& operator=(OutputBatch&&) = delete;

  /// `descriptor` is that of the temporary file, whose lock the batch keeps.
  void add(const std::string& temporary, const std::string& path, int descriptor);
  /// Removes the old files, then names the new ones. A crash in between leaves files missing, which
  /// a loader notices, and never a mixture, which it does not. A single file is replaced
  /// atomically. Throws Error(io).
  void commit();

 private:
  struct Entry {
    std::string temporary;
    std::string path;
    std::optional<FileStamp> stamp;
    int lock = -1;

    bool is_intact() const;
  };

  void flush_folders() const;
  void release();

  std::vector<Entry> entries_;
};

}  // namespace gradwire::cli
