#include "io/temporary_file.h"

#include <cerrno>
#include <cstdio>
#include <fcntl.h>
#include <filesystem>
#include <unistd.h>

#include <fmt/format.h>
#include <sys/file.h>
#include <sys/stat.h>

#include "gradwire/hash.h"
#include "io/input_bytes.h"
#include "io/output_file.h"
#include "io/signals.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

constexpr std::string_view kTemporaryPrefix = ".gradwire-";
constexpr std::size_t kTemporaryDigits = 6;

int open_without_link(const std::string& path, int flags) {
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg,bugprone-signed-bitwise): POSIX declares it so
  return ::open(path.c_str(), flags | O_NOFOLLOW | O_CLOEXEC, 0600);
}

void remove_unless_locked(const std::string& path) {
  // NFS locks only files that are open for writing, but a leftover may be read-only.
  int descriptor = open_without_link(path, O_RDWR);
  if (descriptor < 0 && errno == EACCES) descriptor = open_without_link(path, O_RDONLY);
  if (descriptor < 0) return;
  if (::flock(descriptor, LOCK_EX | LOCK_NB) == 0 && is_open_at(descriptor, path))
    ::unlink(path.c_str());
  ::close(descriptor);
}

/// False if another program has removed the new file first.
bool lock_new_file(int descriptor) {
  ::flock(descriptor, LOCK_EX);  // where there are no locks, leftovers stay
  struct stat status = {};
  return ::fstat(descriptor, &status) != 0 || status.st_nlink > 0;
}

bool copy_directly(const std::string& from, const std::string& to) {
  const InputBytes input(from);
  const int descriptor = open_without_link(to, O_WRONLY | O_CREAT | O_TRUNC);
  if (descriptor < 0) return false;
  int error = write_all(descriptor, input.bytes()) ? 0 : errno;
  if (const std::optional<Attributes>& attributes = input.attributes()) {
    ::fchmod(descriptor, attributes->mode);
    ::futimens(descriptor, times_of(*attributes).data());
  }
  if (error == 0 && ::fsync(descriptor) != 0) error = errno;
  if (::close(descriptor) != 0 && error == 0) error = errno;
  ::unlink(error == 0 ? from.c_str() : to.c_str());
  errno = error;
  return error == 0;
}

}  // namespace

TemporaryFile create_temporary_for(const std::string& path) {
  const std::string name = std::filesystem::path(path).filename();
  for (unsigned attempt = 0;; ++attempt) {
    const std::uint64_t hash = xxh3_64(as_bytes(fmt::format("{}/{}", name, attempt)));
    TemporaryFile file;
    file.path = fmt::format("{}/{}{:06x}", folder_of(path), kTemporaryPrefix, hash & 0xffffffU);
    if (is_temporary_file_noted(file.path)) continue;
    remove_unless_locked(file.path);
    file.descriptor = open_without_link(file.path, O_RDWR | O_CREAT | O_EXCL);
    if (file.descriptor < 0 ? errno != EEXIST : lock_new_file(file.descriptor)) return file;
    if (file.descriptor >= 0) ::close(file.descriptor);
  }
}

bool is_temporary_name(std::string_view name) {
  return name.starts_with(kTemporaryPrefix) &&
         name.size() == kTemporaryPrefix.size() + kTemporaryDigits;
}

void remove_leftovers(const std::string& path) {
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator(folder_of(path), error)) {
    if (is_temporary_name(entry.path().filename().native())) remove_unless_locked(entry.path());
  }
}

bool is_open_at(int descriptor, const std::string& path) {
  struct stat held = {};
  struct stat named = {};
  return ::fstat(descriptor, &held) != 0 || ::stat(path.c_str(), &named) != 0 ||
         held.st_ino == named.st_ino;
}

bool move_into_place(const std::string& temporary, const std::string& path, bool is_atomic) {
  if (::rename(temporary.c_str(), path.c_str()) == 0) return true;
  const int error = errno;
  const bool cannot_rename =
      error == ENOSYS || error == EOPNOTSUPP || error == EXDEV || error == EBUSY;
  if (cannot_rename && (!is_atomic || ::access(path.c_str(), F_OK) != 0))
    return copy_directly(temporary, path);
  errno = error;
  return false;
}

}  // namespace gradwire::cli
