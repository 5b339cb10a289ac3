#include "files/io/output_file.h"

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <fcntl.h>
#include <filesystem>
#include <string_view>
#include <tuple>
#include <unistd.h>
#include <utility>

#include <fmt/format.h>
#include <sys/stat.h>

#include "files/io/errors.h"
#include "files/io/temporary_files.h"
#include "files/io/text.h"
#include "gradwire/staging.h"
#include "store/system_calls.h"

namespace gradwire::files {
namespace {

/// Where a link leads, even to a file that does not exist yet, so that the link itself stays.
std::string without_link(std::filesystem::path path) {
  constexpr int kMostLinks = 40;
  for (int links = 0; std::filesystem::is_symlink(path); ++links) {
    if (links == kMostLinks) fail_errno("cannot write " + path.string(), ELOOP);
    path = path.parent_path() / std::filesystem::read_symlink(path);
  }
  return path;
}

/// FAT keeps times to two seconds.
bool has_time_of(const struct stat& status, const Attributes& attributes) {
  return std::abs(attributes_of(status).modified.tv_sec - attributes.modified.tv_sec) <= 2;
}

[[noreturn]] void fail_output(const std::string& path, int error, const std::string& advice) {
  const std::string name = is_standard_stream(path) ? "stdout" : printable(path);
  if (error == EEXIST) fail(ErrorKind::io, fmt::format("{} exists; {}", name, advice));
  fail_errno(fmt::format("cannot write {}", name), error, path);
}

/// Gives a flushed temporary file, which is still open and so locked, its name.
struct Renaming {
  std::string temporary, path, advice;
  bool overwrite, is_atomic;

  void operator()() const try {
    const SignalPause pause;
    // Unlike rename(), link() spares a file that appeared since the first look. Not every file
    // system has hard links.
    if (!overwrite && ::link(temporary.c_str(), path.c_str()) == 0) {
      if (::unlink(temporary.c_str()) != 0) fail_output(path, errno, advice);
    } else if (!overwrite && (errno == EEXIST || ::access(path.c_str(), F_OK) == 0)) {
      fail_output(path, EEXIST, advice);
    } else {
      staging::move_into_place(temporary, path, is_atomic);
    }
    forget_temporary_file(temporary);
  } catch (const std::filesystem::filesystem_error& error) {
    fail_output(path, error.code().value(), advice);
  }
};

}  // namespace

std::string folder_of(const std::string& path) {
  const std::string folder = std::filesystem::path(path).parent_path().string();
  return folder.empty() ? "." : folder;
}

bool is_stream(const Destination& destination) {
  std::error_code error;
  return is_standard_stream(destination.path) ||
         (destination.follows_link && std::filesystem::is_other(destination.path, error));
}

OutputFile::OutputFile(const Destination& destination, const Listener& listener)
    : listener_(&listener),
      path_(destination.path),
      advice_(destination.advice),
      overwrite_(destination.overwrite),
      is_atomic_(destination.is_atomic),
      keeps_readers_(destination.keeps_readers),
      attributes_(destination.attributes),
      check_inputs_(destination.check_inputs),
      batch_(destination.batch),
      queue_(destination.queue) {
  if (is_standard_stream(path_)) {
    if (::isatty(STDOUT_FILENO) != 0 && !overwrite_) {
      fail(ErrorKind::invalid_argument,
           "not writing binary data to a terminal; name a file with -o, or force it with -f");
    }
    descriptor_ = STDOUT_FILENO;
    return;
  }
  if (is_stream(destination)) {
    descriptor_ = ::open(path_.c_str(), O_WRONLY | O_CLOEXEC);
    if (descriptor_ < 0) fail_write(errno);
    return;
  }
  if (destination.follows_link) path_ = without_link(path_);
  struct stat status = {};
  const bool exists = ::stat(path_.c_str(), &status) == 0;
  if (!exists && errno != ENOENT && errno != ELOOP && errno != ENOTDIR && errno != EACCES)
    fail_write(errno);
  choose_rights(destination, exists);
  if (exists) {
    if (S_ISDIR(status.st_mode)) fail_write(EISDIR);
    // An existing file with the same content is no error, so that a command can be repeated. To
    // fail early, one with another time is refused.
    const bool may_be_same = !attributes_ || has_time_of(status, *attributes_);
    if (!overwrite_ && !(may_be_same && S_ISREG(status.st_mode))) fail_write(EEXIST);
    if (destination.keeps_same && !is_too_open_ && S_ISREG(status.st_mode) &&
        ::access(path_.c_str(), R_OK) == 0)
      matching_.emplace(path_);
    is_shared_ = status.st_nlink > 1 || std::filesystem::is_symlink(path_);
    must_equal_existing_ = !overwrite_;
  }
  if (!matching_) open_temporary();
}

void OutputFile::choose_rights(const Destination& destination, bool exists) try {
  const Access& access = destination.access;
  const std::string like = exists ? path_ : destination.access_like.value_or("");
  rights_ = access.store_rights();
  if (!rights_ && !like.empty()) rights_ = staging::rights_of(like);
  if (!rights_) {
    rights_ = access.for_new(path_, attributes_ ? std::optional(attributes_->mode) : std::nullopt);
    return;
  }
  const mode_t old = rights_->mode & 0777U;
  rights_->set_mode(old);
  if (keeps_readers_) {
    // Those who cannot enter its folder are no readers.
    const auto folder = std::filesystem::absolute(path_).parent_path();
    closed_source_ = access.beyond(folder).closed_source(*rights_);
    return;
  }
  if (exists || access.store_rights()) closed_source_ = access.closed_source(*rights_);
  is_too_open_ = exists && closed_source_;
  access.narrow(*rights_);
  if (destination.access_like || !attributes_) return;
  // Others may read or write the new file only if both its source and the old file let them.
  rights_->set_mode(attributes_->mode & (old | 0711U));
  access.narrow(*rights_);
} catch (const std::filesystem::filesystem_error& error) {
  fail_write(error.code().value());
}

OutputFile::~OutputFile() { discard(); }

void OutputFile::discard() noexcept {
  if (descriptor_ >= 0 && descriptor_ != STDOUT_FILENO) ::close(std::exchange(descriptor_, -1));
  if (temporary_.empty()) return;
  const SignalPause pause;
  ::unlink(temporary_.c_str());
  forget_temporary_file(std::exchange(temporary_, {}));
}

void OutputFile::open_temporary() try {
  if (keeps_readers_ && closed_source_) {
    fail(ErrorKind::io,
         fmt::format("not writing {}, because its source {} is closed to users who may read the "
                     "output; open that source to them (chmod go+rX, with -R for a whole store), "
                     "or close the output (chmod go-rwx)",
                     printable(path_), printable(*closed_source_)));
  }
  const SignalPause pause;
  std::tie(descriptor_, temporary_) =
      staging::create_temporary_for(path_, rights_ ? 0600 : 0666, "", is_temporary_file_noted);
  note_temporary_file(temporary_);
  if (rights_) has_rights_ = staging::give_rights(*rights_, descriptor_, path_);
} catch (const std::filesystem::filesystem_error& error) {
  discard();
  fail_write(error.code().value());
}

void OutputFile::stop_matching() {
  if (!matching_) return;
  open_temporary();
  if (!staging::write_all(descriptor_, matching_->bytes().first(size_))) fail_write(errno);
  matching_.reset();
}

void OutputFile::write(std::span<const std::uint8_t> bytes) {
  if (matching_ && as_text(matching_->bytes().subspan(size_)).starts_with(as_text(bytes))) {
    release_pages(matching_->bytes().subspan(size_, bytes.size()));
    size_ += bytes.size();
    return;
  }
  stop_matching();
  size_ += bytes.size();
  if (temporary_.empty()) return stream_.append(bytes);
  if (!staging::write_all(descriptor_, bytes)) fail_write(errno);
}

ByteSpan OutputFile::content() {
  stop_matching();
  if (temporary_.empty()) return stream_.finish();
  return mapping_.emplace(descriptor_, size_).bytes();
}

bool OutputFile::equals_existing() {
  constexpr std::size_t kStep = std::size_t{1} << 20U;
  const Mapping existing(path_);
  if (existing.bytes().size() != size_) return false;
  const ByteSpan written = content();
  for (std::size_t at = 0; at < size_; at += kStep) {
    const ByteSpan ours = written.subspan(at, std::min<std::uint64_t>(kStep, size_ - at));
    const ByteSpan theirs = existing.bytes().subspan(at, ours.size());
    if (as_text(ours) != as_text(theirs)) return false;
    release_pages(ours);
    release_pages(theirs);
  }
  return true;
}

void OutputFile::overwrite(std::uint64_t offset, ByteSpan bytes) {
  if (temporary_.empty()) return stream_.overwrite(offset, bytes);
  if (::lseek(descriptor_, static_cast<off_t>(offset), SEEK_SET) < 0 ||
      !staging::write_all(descriptor_, bytes))
    fail_write(errno);
}

// Moving the content within the file needs no second copy of it on disk.
void OutputFile::prepend(ByteSpan bytes) {
  constexpr std::uint64_t kStep = std::uint64_t{1} << 20U;
  stop_matching();
  std::uint64_t left = std::exchange(size_, size_ + bytes.size());
  if (temporary_.empty()) return stream_front_.assign(bytes.begin(), bytes.end());
  for (Bytes buffer; left > 0;) {
    buffer.resize(std::min(left, kStep));
    left -= buffer.size();
    const ssize_t count =
        ::pread(descriptor_, buffer.data(), buffer.size(), static_cast<off_t>(left));
    if (std::cmp_not_equal(count, buffer.size())) fail_write(count < 0 ? errno : EIO);
    overwrite(left + bytes.size(), buffer);
  }
  overwrite(0, bytes);
}

void OutputFile::commit_as(const std::string& path) {
  path_ = path;
  commit();
}

void OutputFile::commit() try {
  if (matching_ && matching_->bytes().size() != size_) stop_matching();
  const bool is_queued = queue_ != nullptr && size_ <= FlushQueue::kMostBytes;
  if (!temporary_.empty() && !is_queued) {
    if (const int error = staging::flush_file(descriptor_)) fail_write(error);
  }
  check_inputs_();
  if (matching_) {
    if (attributes_ && overwrite_ && !is_shared_)
      ::utimensat(AT_FDCWD, path_.c_str(), times_of(*attributes_).data(), 0);
    return;
  }
  if (temporary_.empty()) {
    if (!staging::write_all(descriptor_, stream_front_) ||
        !staging::write_all(descriptor_, stream_.finish()))
      fail_write(errno);
    if (const int error = staging::check_close(descriptor_)) fail_write(error);
    if (descriptor_ == STDOUT_FILENO) return;
  } else if (must_equal_existing_ && !equals_existing()) {
    fail_write(EEXIST);
  } else if (must_equal_existing_ && !is_too_open_) {
    staging::flush_folder(folder_of(path_));
  } else {
    overwrite_ = overwrite_ || must_equal_existing_;
    if (!staging::is_open_at(descriptor_, temporary_)) {
      const SignalPause pause;
      forget_temporary_file(std::exchange(temporary_, {}));
      fail(ErrorKind::io, fmt::format("another program is writing {} too", printable(path_)));
    }
    if (closed_source_ || !has_rights_) listener_->warn(path_, lost_readers_text(closed_source_));
    if (attributes_) ::futimens(descriptor_, times_of(*attributes_).data());
    const Renaming give_name{.temporary = temporary_,
                             .path = path_,
                             .advice = advice_,
                             .overwrite = overwrite_,
                             .is_atomic = is_atomic_};
    if (is_queued) {
      queue_->add(OpenFile(std::exchange(descriptor_, -1)), std::exchange(temporary_, {}), path_,
                  give_name);
      return;
    }
    if (batch_ != nullptr) {
      batch_->add(std::exchange(temporary_, {}), path_, descriptor_);
    } else {
      give_name();
      temporary_.clear();
      staging::flush_folder(folder_of(path_));
    }
  }
  if (::close(std::exchange(descriptor_, -1)) != 0) fail_write(errno);
} catch (const std::filesystem::filesystem_error& error) {
  fail_write(error.code().value());
}

void OutputFile::fail_write(int error) const { fail_output(path_, error, advice_); }

}  // namespace gradwire::files
