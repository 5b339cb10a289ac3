#include "io/output_batch.h"

#include <cerrno>
#include <set>
#include <unistd.h>

#include "io/errors.h"
#include "io/output_file.h"
#include "io/signals.h"
#include "io/temporary_file.h"

namespace gradwire::cli {

bool OutputBatch::Entry::is_intact() const {
  const std::optional<FileStamp> found = stamp_of(temporary);
  return found && (!stamp || (found->inode == stamp->inode && found->size == stamp->size));
}

OutputBatch::~OutputBatch() {
  const SignalPause pause;
  for (const Entry& entry : entries_) {
    if (entry.is_intact()) ::unlink(entry.temporary.c_str());
    forget_temporary_file(entry.temporary);
  }
  release();
}

void OutputBatch::release() {
  for (const Entry& entry : entries_) {
    if (entry.lock >= 0) ::close(entry.lock);
  }
  entries_.clear();
}

void OutputBatch::add(const std::string& temporary, const std::string& path, int descriptor) {
  constexpr std::size_t kMostLocks = 128;  // well below the usual limits on open files
  entries_.push_back({
      .temporary = temporary,
      .path = path,
      .stamp = stamp_of(temporary),
      .lock = entries_.size() < kMostLocks ? ::dup(descriptor) : -1,
  });
}

void OutputBatch::commit() {
  const SignalPause pause;
  for (const Entry& entry : entries_) {
    if (!entry.is_intact())
      fail(ErrorKind::io, "another program is writing " + entry.path + " too");
  }
  for (const Entry& entry : entries_) {
    if (entries_.size() > 1 && ::unlink(entry.path.c_str()) != 0 && errno != ENOENT)
      fail_errno("cannot replace " + entry.path, errno);
  }
  flush_folders();
  for (const Entry& entry : entries_) {
    if (!move_into_place(entry.temporary, entry.path, false))
      fail_errno("cannot write " + entry.path, errno);
    forget_temporary_file(entry.temporary);
  }
  flush_folders();
  release();
}

void OutputBatch::flush_folders() const {
  std::set<std::string> folders;
  for (const Entry& entry : entries_) folders.insert(folder_of(entry.path));
  for (const std::string& folder : folders) flush_folder(folder);
}

}  // namespace gradwire::cli
