// The lock of an output.
#pragma once

#include <string>

#include "files/io/listener.h"
#include "files/io/temporary_files.h"
#include "gradwire/checkpoint.h"

namespace gradwire::files {

/// It says when it waits, and a signal removes its lock file.
class OutputLock {
 public:
  OutputLock(const std::string& output, bool is_folder, bool waits_for_readers,
             const Listener& listener)
      : listener_(&listener), output_(output), lock_(output, is_folder, waits_for_readers) {}
  ~OutputLock() { release(); }
  OutputLock(const OutputLock&) = delete;
  OutputLock& operator=(const OutputLock&) = delete;
  OutputLock(OutputLock&&) = delete;
  OutputLock& operator=(OutputLock&&) = delete;

  /// Returns false for a folder that cannot be written.
  bool acquire() {
    lock_.acquire([&] { listener_->advance(0); },
                  [&](const std::string& message) { listener_->announce_wait(output_, message); });
    if (lock_.lock_file().empty()) return false;
    const SignalPause pause;
    note_temporary_file(lock_.lock_file());
    return true;
  }

  void release() {
    const SignalPause pause;
    forget_temporary_file(lock_.lock_file());
    lock_.release();
  }

 private:
  const Listener* listener_;
  std::string output_;
  versioning::CheckpointLock lock_;
};

}  // namespace gradwire::files
