#include "io/output_batch.h"

#include <cerrno>
#include <cstdio>
#include <set>
#include <unistd.h>

#include "io/errors.h"
#include "io/output_file.h"
#include "io/signals.h"

namespace gradwire::cli {

OutputBatch::~OutputBatch() {
  const SignalPause pause;
  for (const Entry& entry : entries_) {
    ::unlink(entry.temporary.c_str());
    forget_temporary_file(entry.temporary);
  }
}

void OutputBatch::add(const std::string& temporary, const std::string& path) {
  entries_.push_back({.temporary = temporary, .path = path});
}

void OutputBatch::commit() {
  const SignalPause pause;
  for (const auto& [temporary, path] : entries_) {
    if (::access(temporary.c_str(), F_OK) != 0) fail_errno("cannot write " + path, errno);
  }
  for (const auto& [temporary, path] : entries_) {
    if (::unlink(path.c_str()) != 0 && errno != ENOENT) fail_errno("cannot replace " + path, errno);
  }
  flush_folders();
  for (const auto& [temporary, path] : entries_) {
    if (::rename(temporary.c_str(), path.c_str()) != 0) fail_errno("cannot write " + path, errno);
    forget_temporary_file(temporary);
  }
  flush_folders();
  entries_.clear();
}

void OutputBatch::flush_folders() const {
  std::set<std::string> folders;
  for (const Entry& entry : entries_) folders.insert(folder_of(entry.path));
  for (const std::string& folder : folders) flush_folder(folder);
}

}  // namespace gradwire::cli
