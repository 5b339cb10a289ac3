// A sum to which each process of a node contributes one number.
//
// The number is the length of a lock on an empty file. The kernel drops the locks of a process that
// dies, so nothing has to be cleaned up, and no process ever waits for another.
#pragma once

#include <cstdint>
#include <string>

namespace gradwire::nccl::history {

class NodeCounter {
 public:
  /// If the file cannot be used, each of the node's `ranks` is assumed to contribute the same.
  NodeCounter(const std::string& path, int ranks);
  ~NodeCounter();
  NodeCounter(const NodeCounter&) = delete;
  NodeCounter& operator=(const NodeCounter&) = delete;
  NodeCounter(NodeCounter&&) = delete;
  NodeCounter& operator=(NodeCounter&&) = delete;

  void add(std::int64_t amount);
  std::int64_t own() const noexcept { return own_; }
  std::int64_t sum() const;

 private:
  int descriptor_;
  int ranks_;
  std::int64_t start_ = -1;  ///< of this process's range in the file, if it has one
  std::int64_t own_ = 0;
};

}  // namespace gradwire::nccl::history
