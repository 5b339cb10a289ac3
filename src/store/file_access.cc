// Gives a new file the owner, group, mode and ACL of the one that it replaces.
#include <cerrno>
#include <cstring>
#include <fcntl.h>
#include <map>

#ifdef __linux__
#include <endian.h>

#include <linux/posix_acl.h>
#include <linux/posix_acl_xattr.h>
#include <sys/xattr.h>
#endif

#include "gradwire/staging.h"
#include "store/system_calls.h"

namespace gradwire::staging {
namespace {

namespace fs = std::filesystem;

/// Takes the result of a system call, and throws if that has failed although it is possible.
bool is_granted(ssize_t result, const fs::path& path) {
  if (result < 0 && errno != ENODATA && !is_unavailable(errno)) fail_to_write(path, errno);
  return result >= 0;
}

#ifdef __linux__
constexpr const char* kPosixAcl = "system.posix_acl_access";

std::string extended_attribute(const fs::path& path, const char* name) {
  std::string value(std::size_t{1} << 16U, '\0');  // This is the kernel's limit.
  const ssize_t size = ::getxattr(path.c_str(), name, value.data(), value.size());
  value.resize(is_granted(size, path) ? size : 0);
  return value;
}

bool copy_acl(const fs::path& from, int descriptor) {
  if (const std::string acl = extended_attribute(from, kPosixAcl); !acl.empty())
    return is_granted(::fsetxattr(descriptor, kPosixAcl, acl.data(), acl.size(), 0), from);
  // NFS 4 reports an ACL for every file, also where it accepts none.
  if (const std::string acl = extended_attribute(from, "system.nfs4_acl"); !acl.empty())
    is_granted(::fsetxattr(descriptor, "system.nfs4_acl", acl.data(), acl.size(), 0), from);
  return true;
}

/// Names the old owner and group in the ACL of a file that cannot be given to them.
bool grant_by_acl(const fs::path& from, const struct stat& old, mode_t mode, bool has_group,
                  int descriptor) {
  constexpr auto kNoId = static_cast<std::uint32_t>(ACL_UNDEFINED_ID);
  const unsigned owner = (mode >> 6U) & 7U;
  const unsigned group = (mode >> 3U) & 7U;
  // The keys are tag and id, by which the kernel wants the entries sorted.
  std::map<std::pair<std::uint16_t, std::uint32_t>, unsigned> rights;
  rights[{ACL_GROUP_OBJ, kNoId}] = group;
  std::string acl = extended_attribute(from, kPosixAcl);
  const posix_acl_xattr_header header = {htole32(POSIX_ACL_XATTR_VERSION)};
  posix_acl_xattr_entry entry = {};
  for (std::size_t at = sizeof header; at + sizeof entry <= acl.size(); at += sizeof entry) {
    std::memcpy(&entry, &acl[at], sizeof entry);
    rights[{le16toh(entry.e_tag), le32toh(entry.e_id)}] = le16toh(entry.e_perm) & group;
  }
  rights[{ACL_USER_OBJ, kNoId}] = rights[{ACL_USER, old.st_uid}] = owner;
  rights[{ACL_MASK, kNoId}] = owner | group;
  rights[{ACL_OTHER, kNoId}] = mode & 7U;
  if (!has_group)
    rights[{ACL_GROUP, old.st_gid}] |= std::exchange(rights[{ACL_GROUP_OBJ, kNoId}], mode & 7U);
  acl.assign(reinterpret_cast<const char*>(&header), sizeof header);
  for (const auto& [key, bits] : rights) {
    entry.e_tag = htole16(key.first);
    entry.e_perm = htole16(static_cast<std::uint16_t>(bits));
    entry.e_id = htole32(key.second);
    acl.append(reinterpret_cast<const char*>(&entry), sizeof entry);
  }
  return is_granted(::fsetxattr(descriptor, kPosixAcl, acl.data(), acl.size(), 0), from);
}
#else
bool copy_acl(const fs::path&, int) { return true; }
bool grant_by_acl(const fs::path&, const struct stat&, mode_t, bool, int) { return false; }
#endif

}  // namespace

bool copy_access(const fs::path& from, int descriptor, std::optional<mode_t> mode) {
  const std::optional<struct stat> old = status_of(from);
  if (!old) return true;
  struct stat own = {};
  if (::fstat(descriptor, &own) != 0) fail_to_write(from, errno);
  const bool is_folder = S_ISDIR(own.st_mode);
  const mode_t bits =
      mode.value_or(is_folder ? (old->st_mode & 03777U) | 0700U : old->st_mode & 0777U);
  const bool has_group =
      own.st_gid == old->st_gid ||
      is_granted(::fchown(descriptor, static_cast<uid_t>(-1), old->st_gid), from);
  is_granted(::fchmod(descriptor, bits), from);
  const bool has_acl = copy_acl(from, descriptor);
  if (bits != (old->st_mode & 07777U)) is_granted(::fchmod(descriptor, bits), from);
  // Root needs no permissions. The owner changes last, because only the owner may set them.
  const bool has_owner =
      own.st_uid == old->st_uid ||
      is_granted(::fchown(descriptor, old->st_uid, static_cast<gid_t>(-1)), from) ||
      old->st_uid == 0;
  const mode_t everyone = is_folder ? 0777U : 0444U;
  if ((bits & everyone) == everyone) return true;
  if (has_owner && (has_group || (bits & 070U) == 0)) return has_acl;
  return grant_by_acl(from, *old, bits, has_group, descriptor);
}

// The folder gets its name last, so that a kill cannot leave it with the wrong permissions.
void create_folder_like(const fs::path& path, const fs::path& like) {
  if (status_of(path)) return;
  const fs::path temporary = path.parent_path() / ".gradwire-folder";
  ::rmdir(temporary.c_str());
  if (::mkdir(temporary.c_str(), 0700) != 0) fail_to_write(path, errno);
  try {
    const OpenFile folder(open_without_link(temporary, O_RDONLY | O_DIRECTORY));
    if (!folder) fail_to_write(path, errno);
    copy_access(like, folder.get());
    if (is_granted(::rename(temporary.c_str(), path.c_str()), path)) return;
    if (errno == EACCES || errno == EPERM) fail_to_write(path, errno);
    fs::create_directory(path, like);  // A mounted object store cannot rename.
  } catch (const fs::filesystem_error&) {
    ::rmdir(temporary.c_str());
    throw;
  }
  ::rmdir(temporary.c_str());
}

}  // namespace gradwire::staging
