// How the library, which never prints, tells its caller what happens to files.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>

namespace gradwire::files {

/// Any of these may throw, which gives up the work and leaves the old files in place.
struct Listener {
  std::function<void(const std::filesystem::path&, const std::string&)> warn, announce_wait;
  /// Gets the number of bytes that an update is about to write.
  std::function<void(std::uint64_t)> start = [](auto) {};
  /// Gets the number of bytes written since the last call, which is 0 while waiting for a lock.
  std::function<void(std::uint64_t)> advance = [](auto) {};
  /// Gets the path and the size of each file that an update has completed.
  std::function<void(const std::string&, std::uint64_t)> finish_file = [](auto&, auto) {};
};

}  // namespace gradwire::files
