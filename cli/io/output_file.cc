#include "io/output_file.h"

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <fcntl.h>
#include <filesystem>
#include <string_view>
#include <unistd.h>
#include <utility>

#include <fmt/format.h>
#include <sys/file.h>
#include <sys/stat.h>

#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/signals.h"

namespace gradwire::cli {
namespace {

constexpr std::string_view kTemporary = ".gradwire-";
constexpr std::string_view kUnique = "XXXXXX";  // what mkstemp() replaces

/// Tells remove_leftovers() that a new file is in use. False if that was quicker.
bool lock(int descriptor) {
  ::flock(descriptor, LOCK_EX);  // where there are no locks, leftovers stay
  struct stat status = {};
  return ::fstat(descriptor, &status) != 0 || status.st_nlink > 0;
}

void remove_unless_locked(const std::string& path) {
  const int descriptor = ::open(path.c_str(), O_RDWR | O_NOFOLLOW | O_CLOEXEC);
  if (descriptor < 0) return;
  if (::flock(descriptor, LOCK_EX | LOCK_NB) == 0) ::unlink(path.c_str());
  ::close(descriptor);
}

/// Where a link to an existing file leads, so that the link itself stays.
std::string without_link(const std::string& path) {
  std::error_code error;
  if (!std::filesystem::is_symlink(path, error)) return path;
  const std::filesystem::path target = std::filesystem::canonical(path, error);
  return error ? path : target.string();
}

mode_t new_file_mode() {
  const mode_t mask = ::umask(0);
  ::umask(mask);
  return 0666U & ~mask;
}

}  // namespace

std::string folder_of(const std::string& path) {
  const std::string folder = std::filesystem::path(path).parent_path().string();
  return folder.empty() ? "." : folder;
}

void flush_folder(const std::string& folder) {
  const int descriptor = ::open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (descriptor < 0) return;
  ::fsync(descriptor);
  ::close(descriptor);
}

void remove_leftovers(const std::string& path) {
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator(folder_of(path), error)) {
    const std::string name = entry.path().filename().string();
    if (name.starts_with(kTemporary) && name.size() == kTemporary.size() + kUnique.size()) {
      remove_unless_locked(entry.path().string());
    }
  }
}

bool is_stream(const Destination& destination) {
  std::error_code error;
  return is_standard_stream(destination.path) ||
         (destination.follows_link && std::filesystem::is_other(destination.path, error));
}

OutputFile::OutputFile(const Destination& destination)
    : path_(destination.path),
      overwrite_(destination.overwrite),
      attributes_(destination.attributes),
      check_inputs_(destination.check_inputs),
      batch_(destination.batch) {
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
  std::optional<mode_t> mode;
  if (attributes_) mode = attributes_->mode;
  struct stat status = {};
  if (::stat(path_.c_str(), &status) == 0) {
    if (S_ISDIR(status.st_mode)) fail_write(EISDIR);
    if (!overwrite_ && !(destination.accepts_same && S_ISREG(status.st_mode))) fail_write(EEXIST);
    must_equal_existing_ = !overwrite_;
    // Others may read or write the new file only if both its source and the old file let them.
    const mode_t old = attributes_of(status).mode;
    mode = static_cast<mode_t>(mode.value_or(old) & (old | 0711U));
  }
  open_temporary(mode);
}

OutputFile::~OutputFile() {
  if (descriptor_ >= 0 && descriptor_ != STDOUT_FILENO) ::close(descriptor_);
  if (temporary_.empty()) return;
  const SignalPause pause;
  ::unlink(temporary_.c_str());
  forget_temporary_file(temporary_);
}

void OutputFile::open_temporary(std::optional<mode_t> mode) {
  const SignalPause pause;
  std::string name;
  do {
    if (descriptor_ >= 0) ::close(descriptor_);
    name = fmt::format("{}/{}{}", folder_of(path_), kTemporary, kUnique);
    descriptor_ = ::mkstemp(name.data());
    if (descriptor_ < 0) fail_write(errno);
  } while (!lock(descriptor_));
  temporary_ = name;
  note_temporary_file(temporary_);
  ::fchmod(descriptor_, mode.value_or(new_file_mode()));
}

void OutputFile::write(std::span<const std::uint8_t> bytes) {
  size_ += bytes.size();
  if (temporary_.empty()) return stream_.append(bytes);
  if (!write_all(descriptor_, bytes)) fail_write(errno);
}

ByteSpan OutputFile::content() {
  if (temporary_.empty()) return stream_.finish();
  return size_ == 0 ? ByteSpan() : mapping_.emplace(descriptor_, size_).bytes();
}

bool OutputFile::equals_existing() {
  return xxh3_64_in_parts(content(), release_pages) ==
         xxh3_64_in_parts(InputBytes(path_).bytes(), release_pages);
}

void OutputFile::overwrite(std::uint64_t offset, ByteSpan bytes) {
  if (temporary_.empty()) return stream_.overwrite(offset, bytes);
  if (::lseek(descriptor_, static_cast<off_t>(offset), SEEK_SET) < 0 ||
      !write_all(descriptor_, bytes))
    fail_write(errno);
}

// Moving the content within the file needs no second copy of it on disk.
void OutputFile::prepend(ByteSpan bytes) {
  constexpr std::uint64_t kStep = std::uint64_t{1} << 20U;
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

void OutputFile::commit() {
  if (!temporary_.empty() && ::fsync(descriptor_) != 0) fail_write(errno);
  check_inputs_();
  if (temporary_.empty()) {
    if (!write_all(descriptor_, stream_front_) || !write_all(descriptor_, stream_.finish()))
      fail_write(errno);
    if (descriptor_ == STDOUT_FILENO) return;
  } else if (must_equal_existing_) {
    if (!equals_existing()) fail_write(EEXIST);
  } else {
    if (attributes_) ::futimens(descriptor_, times_of(*attributes_).data());
    if (batch_ != nullptr) {
      batch_->add(std::exchange(temporary_, {}), path_);
    } else {
      rename_temporary();  // still open, and so locked
      flush_folder(folder_of(path_));
    }
  }
  if (::close(std::exchange(descriptor_, -1)) != 0) fail_write(errno);
}

void OutputFile::rename_temporary() {
  const SignalPause pause;
  // Unlike rename(), link() spares a file that appeared since the first look. Not every file
  // system has hard links.
  if (!overwrite_ && ::link(temporary_.c_str(), path_.c_str()) == 0) {
    ::unlink(temporary_.c_str());
  } else if (!overwrite_ && (errno == EEXIST || ::access(path_.c_str(), F_OK) == 0)) {
    fail_write(EEXIST);
  } else if (::rename(temporary_.c_str(), path_.c_str()) != 0) {
    fail_write(errno);
  }
  forget_temporary_file(std::exchange(temporary_, {}));
}

void OutputFile::fail_write(int error) const {
  const std::string name = is_standard_stream(path_) ? "stdout" : printable(path_);
  if (error == EEXIST) {
    fail(ErrorKind::io, fmt::format("{} exists; overwrite it with -f", name));
  }
  fail_errno(fmt::format("cannot write {}", name), error);
}

}  // namespace gradwire::cli
