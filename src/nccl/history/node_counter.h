// A sum to which processes of a node contribute one number of bytes each.
//
// The number is the length of an advisory read lock on a folder that exists anyway, at an offset
// that follows from the counter's name. The kernel drops the locks of a process that dies, and a
// forked child does not inherit them. So nothing stays behind, and no process waits for another.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>

namespace gradwire::nccl::history {

class NodeCounter {
 public:
  struct Sum {
    std::int64_t bytes = 0;  ///< The parts of other processes are rounded up to 4 KiB.
    int processes = 0;
  };

  /// If the folder cannot be locked, each of `ranks` processes is assumed to contribute the same.
  NodeCounter(const std::filesystem::path& folder, const std::string& name, int ranks);
  ~NodeCounter();
  NodeCounter(const NodeCounter&) = delete;
  NodeCounter& operator=(const NodeCounter&) = delete;
  NodeCounter(NodeCounter&&) = delete;
  NodeCounter& operator=(NodeCounter&&) = delete;

  /// A process loses its locks when it closes any descriptor of the folder, so call this regularly.
  void set(std::int64_t bytes);
  Sum sum() const;

 private:
  void claim_range();

  int descriptor_;
  int ranks_;
  std::int64_t first_range_;
  std::int64_t own_range_ = -1;  ///< negative if this process has none
  std::int64_t own_bytes_ = 0;
};

}  // namespace gradwire::nccl::history
