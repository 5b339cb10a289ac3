// What an output inherits from its input.
#pragma once

#include <array>
#include <ctime>

#include <sys/stat.h>

namespace gradwire::files {

struct Attributes {
  mode_t mode = 0;  ///< the nine permission bits
  timespec modified = {};
};

inline Attributes attributes_of(const struct stat& status) {
  const auto mode = static_cast<mode_t>(status.st_mode & 0777U);
#ifdef __APPLE__
  return {.mode = mode, .modified = status.st_mtimespec};
#else
  return {.mode = mode, .modified = status.st_mtim};
#endif
}

/// The argument of futimens() and utimensat().
inline std::array<timespec, 2> times_of(const Attributes& attributes) {
  return {attributes.modified, attributes.modified};
}

}  // namespace gradwire::files
