// Counts the connections that have an open receive. A sender tells by that whether it is part of a
// collective, which a late peer delays in any case.
#pragma once

#include <atomic>

namespace gradwire::transport {

/// Thread-safe. This class counts within one process, and a subclass may add the node's others.
class WaitingReceivers {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  virtual ~WaitingReceivers() = default;
  virtual void add(int change) noexcept { count_ += change; }
  virtual int count() const noexcept { return count_; }

 private:
  std::atomic<int> count_ = 0;
};

}  // namespace gradwire::transport
