// Excludes the writers of other hosts, also where flock() is local to each host or unavailable.
#pragma once

#include <filesystem>
#include <string>
#include <thread>

#include "store/system_calls.h"

namespace gradwire::staging {

/// Whoever creates the file holds the lock. The holder also takes flock() on it, and rewrites it
/// every second. A file without flock() is abandoned if it was written through the same mount of
/// the same running kernel, or else once it has stopped changing. No clocks are compared.
class LockFile {
 public:
  static constexpr std::chrono::milliseconds kPollInterval{20};

  explicit LockFile(std::filesystem::path path) : path_(std::move(path)) {}
  ~LockFile();
  LockFile(const LockFile&) = delete;
  LockFile(LockFile&&) = delete;
  LockFile& operator=(const LockFile&) = delete;
  LockFile& operator=(LockFile&&) = delete;

  /// Call it once per kPollInterval until it returns true. Throws filesystem_error.
  bool try_acquire();
  bool is_held() const { return heartbeat_.joinable(); }
  const std::filesystem::path& path() const { return path_; }

 private:
  bool try_create();
  void remove_if_abandoned();

  std::filesystem::path path_;
  OpenFile file_;
  std::string seen_;  ///< It describes the holder's file at the last poll.
  int unchanged_polls_ = 0;
  std::jthread heartbeat_;
};

}  // namespace gradwire::staging
