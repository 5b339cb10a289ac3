// Replaces several files so that old and new ones never stand side by side.
#pragma once

#include <string>
#include <vector>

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

  void add(const std::string& temporary, const std::string& path);
  /// Removes the old files, then names the new ones. A crash in between leaves files missing, which
  /// a loader notices, and never a mixture, which it does not. Throws Error(io).
  void commit();

 private:
  struct Entry {
    std::string temporary;
    std::string path;
  };

  void flush_folders() const;

  std::vector<Entry> entries_;
};

}  // namespace gradwire::cli
