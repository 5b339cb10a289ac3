// The owner, group, mode and ACL of a file. Functions throw filesystem_error.
#pragma once

#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include <sys/stat.h>

namespace gradwire::staging {

/// Bits are those of one class: 4 to read, 2 to write, 1 to execute or search.
struct Rights {
  std::optional<uid_t> owner = std::nullopt;  ///< unset: whoever writes the file
  std::optional<gid_t> group = std::nullopt;  ///< unset: the one that a new file gets
  mode_t mode = 0;                            ///< With an ACL, its group bits are the mask.
  unsigned group_bits = 0;                    ///< of the owning group, before the mask
  // NOLINTBEGIN(readability-redundant-member-init): designated initializers may omit these
  std::map<uid_t, unsigned> users = {};
  std::map<gid_t, unsigned> groups = {};
  std::string nfs4_acl = {};
  // NOLINTEND(readability-redundant-member-init)

  bool operator==(const Rights&) const = default;
  bool has_acl() const { return !users.empty() || !groups.empty(); }
  unsigned mask() const { return (mode >> 3U) & 7U; }
  unsigned other_bits() const { return mode & 7U; }
  /// The bits that everyone has, whatever their name and groups. The owner can take any.
  unsigned common_bits() const;
  /// As chmod does it.
  void set_mode(mode_t bits);
};

/// Follows links, and returns nothing if there is no such file.
std::optional<Rights> rights_of(const std::filesystem::path& path);
/// `path` is for errors.
Rights rights_of(int descriptor, const struct stat& status, const std::filesystem::path& path);

/// What is left of `mode` for a new file or folder: its folder's default ACL decides, or else the
/// umask.
mode_t mode_of_new(const std::filesystem::path& path, mode_t mode);

/// Gives them to a new private file or folder, which at no moment is open to anyone else. If an
/// owner is set, ACL entries stand in for an owner or group that cannot be given. Returns false if
/// someone may be left without the right to read. `path` is for errors.
bool give_rights(Rights rights, int descriptor, const std::filesystem::path& path);

}  // namespace gradwire::staging
