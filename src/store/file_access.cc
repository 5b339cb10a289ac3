#include "store/file_access.h"

#include <cerrno>
#include <cstring>
#include <fcntl.h>
#include <fstream>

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
constexpr const char* kDefaultAcl = "system.posix_acl_default";
constexpr const char* kNfs4Acl = "system.nfs4_acl";

/// Without a descriptor, it reads that of `path`.
std::string extended_attribute(int descriptor, const fs::path& path, const char* name) {
  const auto get = [&](char* data, std::size_t size) {
    return descriptor < 0 ? ::getxattr(path.c_str(), name, data, size)
                          : ::fgetxattr(descriptor, name, data, size);
  };
  if (!is_granted(get(nullptr, 0), path)) return "";
  std::string value(std::size_t{1} << 16U, '\0');  // This is the kernel's limit.
  const ssize_t size = get(value.data(), value.size());
  return value.substr(0, is_granted(size, path) ? size : 0);
}

/// Calls visit(tag, bits, id) for each entry.
template <typename Visit>
void visit_acl(const std::string& acl, const Visit& visit) {
  posix_acl_xattr_entry entry = {};
  for (std::size_t at = sizeof(posix_acl_xattr_header); at + sizeof entry <= acl.size();
       at += sizeof entry) {
    std::memcpy(&entry, &acl[at], sizeof entry);
    visit(le16toh(entry.e_tag), le16toh(entry.e_perm), le32toh(entry.e_id));
  }
}

void read_acl(int descriptor, const fs::path& path, Rights& rights) {
  const std::string acl = extended_attribute(descriptor, path, kPosixAcl);
  if (acl.empty()) rights.nfs4_acl = extended_attribute(descriptor, path, kNfs4Acl);
  visit_acl(acl, [&](unsigned tag, unsigned bits, std::uint32_t id) {
    if (tag == ACL_GROUP_OBJ) rights.group_bits = bits;
    if (tag == ACL_USER) rights.users[id] = bits;
    if (tag == ACL_GROUP) rights.groups[id] = bits;
  });
}

std::optional<mode_t> mode_of_default_acl(const fs::path& folder) {
  if (::getxattr(folder.c_str(), kDefaultAcl, nullptr, 0) <= 0) return std::nullopt;
  mode_t mode = 0;
  visit_acl(extended_attribute(-1, folder, kDefaultAcl), [&](unsigned tag, unsigned bits, auto) {
    if (tag == ACL_USER_OBJ) mode |= bits << 6U;
    if (tag == ACL_GROUP_OBJ || tag == ACL_MASK) mode = (mode & ~070U) | (bits << 3U);
    if (tag == ACL_OTHER) mode |= bits;
  });
  return mode;
}

/// An ACL without named entries removes the one that a file has inherited from its folder.
bool write_acl(const Rights& rights, int descriptor, const fs::path& path) {
  const posix_acl_xattr_header header = {htole32(POSIX_ACL_XATTR_VERSION)};
  std::string acl(reinterpret_cast<const char*>(&header), sizeof header);
  const auto add = [&](std::uint16_t tag, unsigned bits, std::uint32_t id = UINT32_MAX) {
    const posix_acl_xattr_entry entry = {
        .e_tag = htole16(tag),
        .e_perm = htole16(static_cast<std::uint16_t>(bits)),
        .e_id = htole32(id),
    };
    acl.append(reinterpret_cast<const char*>(&entry), sizeof entry);
  };
  // The kernel wants the entries in this order.
  add(ACL_USER_OBJ, (rights.mode >> 6U) & 7U);
  for (const auto& [id, bits] : rights.users) add(ACL_USER, bits, id);
  add(ACL_GROUP_OBJ, rights.group_bits);
  for (const auto& [id, bits] : rights.groups) add(ACL_GROUP, bits, id);
  if (rights.has_acl()) add(ACL_MASK, rights.mask());
  add(ACL_OTHER, rights.other_bits());
  return is_granted(::fsetxattr(descriptor, kPosixAcl, acl.data(), acl.size(), 0), path);
}

/// NFS 4 reports an ACL for every file, also where it accepts none.
void write_nfs4_acl(const std::string& acl, int descriptor, const fs::path& path) {
  is_granted(::fsetxattr(descriptor, kNfs4Acl, acl.data(), acl.size(), 0), path);
}
#else
void read_acl(int, const fs::path&, Rights&) {}
std::optional<mode_t> mode_of_default_acl(const fs::path&) { return std::nullopt; }
bool write_acl(const Rights&, int, const fs::path&) { return false; }
void write_nfs4_acl(const std::string&, int, const fs::path&) {}
#endif

/// Leaves only the mode, in which nobody gains by the loss of an entry.
void drop_acl(Rights& rights) {
  const unsigned common = rights.common_bits();
  unsigned group = rights.group_bits & rights.mask();
  for (const auto& [id, bits] : std::exchange(rights.users, {})) group &= bits | common;
  rights.groups.clear();
  rights.set_mode((rights.mode & ~077U) | (group << 3U) | common);
}

/// Returns false if entries of the ACL had to be left out.
bool write_mode_and_acl(Rights rights, int descriptor, const fs::path& path) {
  const bool is_whole = !rights.has_acl() || write_acl(rights, descriptor, path);
  if (!is_whole) drop_acl(rights);
  if (!rights.has_acl() && (rights.common_bits() & 4U) == 0) write_acl(rights, descriptor, path);
  is_granted(::fchmod(descriptor, rights.mode), path);
  if (!rights.nfs4_acl.empty()) write_nfs4_acl(rights.nfs4_acl, descriptor, path);
  return is_whole;
}

/// For a file whose group is another one than `rights` says.
void replace_group(Rights& rights) {
  const unsigned bits = rights.group_bits & rights.mask();
  const unsigned common = rights.common_bits();
  if (bits == common && bits == rights.other_bits()) return;
  rights.groups[rights.group.value_or(0)] |= bits;
  rights.group_bits = common;
  rights.nfs4_acl.clear();
  if (!rights.owner) drop_acl(rights);
}

/// For a file whose owner is another one than `rights` says.
void name_owner(Rights& rights) {
  const unsigned bits = (rights.mode >> 6U) & 7U;
  rights.group_bits &= rights.mask();
  for (auto& [id, own] : rights.users) own &= rights.mask();
  for (auto& [id, own] : rights.groups) own &= rights.mask();
  rights.users[rights.owner.value_or(0)] = bits;
  rights.mode |= bits << 3U;
}

}  // namespace

unsigned Rights::common_bits() const {
  unsigned common = other_bits() & mask() & group_bits;
  for (const auto& [id, bits] : users) common &= bits;
  for (const auto& [id, bits] : groups) common &= bits;
  return common;
}

void Rights::set_mode(mode_t bits) {
  if (((bits ^ mode) & 077U) != 0) nfs4_acl.clear();  // It would set the mode anew.
  mode = bits;
  if (!has_acl()) group_bits = mask();
}

Rights rights_of(int descriptor, const struct stat& status, const fs::path& path) {
  Rights rights{.owner = status.st_uid, .group = status.st_gid};
  rights.set_mode(status.st_mode & (S_ISDIR(status.st_mode) ? 03777U : 0777U));
  read_acl(descriptor, path, rights);
  if (!rights.has_acl()) rights.set_mode(rights.mode & (~070U | (rights.group_bits << 3U)));
  return rights;
}

std::optional<Rights> rights_of(const fs::path& path) {
  const std::optional<struct stat> status = status_of(path);
  return status ? std::optional(rights_of(-1, *status, path)) : std::nullopt;
}

// umask() can read the mask only by changing it, for all threads. Where the kernel does not tell
// it, the result errs on the private side.
mode_t mode_of_new(const fs::path& path, mode_t mode) {
  if (const auto allowed = mode_of_default_acl(fs::absolute(path).parent_path()))
    return mode & *allowed;
  constexpr std::string_view kField = "Umask:";
  std::ifstream status("/proc/self/status");
  for (std::string line; std::getline(status, line);) {
    if (line.starts_with(kField))
      return mode & ~static_cast<mode_t>(std::stoul(line.substr(kField.size()), nullptr, 8));
  }
  return mode & 0700U;
}

bool give_rights(Rights rights, int descriptor, const fs::path& path) {
  struct stat own = {};
  if (::fstat(descriptor, &own) != 0) fail_to_write(path, errno);
  const unsigned needed = S_ISDIR(own.st_mode) ? 7U : 4U;
  const bool is_public = (rights.common_bits() & needed) == needed;
  const gid_t group = rights.group.value_or(own.st_gid);
  if (group != own.st_gid && !is_granted(::fchown(descriptor, static_cast<uid_t>(-1), group), path))
    replace_group(rights);
  const bool is_whole = write_mode_and_acl(rights, descriptor, path);
  // Root needs no permissions. The owner changes last, because only the owner may set them.
  const uid_t owner = rights.owner.value_or(own.st_uid);
  const bool has_owner = owner == own.st_uid ||
                         is_granted(::fchown(descriptor, owner, static_cast<gid_t>(-1)), path) ||
                         owner == 0;
  if (has_owner || is_public) return is_whole || is_public;
  name_owner(rights);
  return write_acl(rights, descriptor, path);
}

bool copy_access(const fs::path& from, int descriptor) {
  std::optional<Rights> rights = rights_of(from);
  if (!rights) return true;
  struct stat own = {};
  if (::fstat(descriptor, &own) != 0) fail_to_write(from, errno);
  rights->set_mode(S_ISDIR(own.st_mode) ? rights->mode | 0700U : rights->mode & 0777U);
  return give_rights(*rights, descriptor, from);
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
