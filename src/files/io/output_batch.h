// Replaces several files together, without being interrupted by a signal.
#pragma once

#include <string>
#include <vector>

#include "files/io/errors.h"
#include "files/io/temporary_files.h"
#include "gradwire/staging.h"

namespace gradwire::files {

/// Holds finished outputs under their temporary names. Without commit() nothing of them remains.
class OutputBatch {
 public:
  explicit OutputBatch(const std::string& locked_folder) : files_(locked_folder) {}
  ~OutputBatch() { discard(); }
  OutputBatch(const OutputBatch&) = delete;
  OutputBatch& operator=(const OutputBatch&) = delete;
  OutputBatch(OutputBatch&&) = delete;
  OutputBatch& operator=(OutputBatch&&) = delete;

  void add(const std::string& temporary, const std::string& path, int descriptor) {
    files_.add(temporaries_.emplace_back(temporary), path, descriptor);
  }

  staging::StagedFiles& files() { return files_; }

  /// Throws Error(io).
  void commit() try {
    const SignalPause pause;
    files_.commit(false);
    discard();
  } catch (const std::filesystem::filesystem_error& error) {
    fail_errno("cannot write " + error.path1().string(), error.code().value(), error.path1());
  }

 private:
  void discard() {
    const SignalPause pause;
    files_.discard();
    for (const std::string& path : std::exchange(temporaries_, {})) forget_temporary_file(path);
  }

  staging::StagedFiles files_;
  std::vector<std::string> temporaries_;
};

}  // namespace gradwire::files
