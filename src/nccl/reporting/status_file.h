// The file in which `gradwire status` finds a rank's record.
//
// It is an anonymous memory file. Only its owner can reach it, through /proc/PID/fd, and it goes
// away with the process however that ends.
#pragma once

#include <cstdint>
#include <string>
#include <utility>

namespace gradwire::nccl {

/// It is never closed.
class StatusFile {
 public:
  /// A reader gets all of the old text or all of the new. After a failure the old one stays.
  void replace(const std::string& text);

 private:
  int descriptor_ = -1;
  std::pair<std::uint64_t, std::uint64_t> file_id_;  ///< the device and the inode
};

}  // namespace gradwire::nccl
