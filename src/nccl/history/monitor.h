// What the histories of a process share: the budget, and a thread that watches the free memory.
//
// NCCL calls the plugin only while messages are open. Memory often runs short at other times, such
// as while a checkpoint is gathered, so giving it back needs a thread of its own.
#pragma once

#include <condition_variable>
#include <map>
#include <thread>

#include "nccl/history/budget.h"

namespace gradwire::nccl::history {

class Monitor {
 public:
  /// Gets the share of its memory that the history has to give back.
  using Check = std::function<void(double)>;

  explicit Monitor(Settings settings) : budget_(std::move(settings)) {}
  ~Monitor();
  Monitor(const Monitor&) = delete;
  Monitor& operator=(const Monitor&) = delete;
  Monitor(Monitor&&) = delete;
  Monitor& operator=(Monitor&&) = delete;

  Budget& budget() noexcept { return budget_; }

  /// Calls `check` at every interval from now on. Returns false if no thread can be started.
  bool watch(const void* owner, Check check);
  /// Returns once the owner's check cannot run any more.
  void forget(const void* owner);

 private:
  void run();

  Budget budget_;
  std::mutex mutex_;
  std::condition_variable has_stopped_;
  bool is_stopping_ = false;
  std::map<const void*, Check> checks_;
  std::thread thread_;
};

}  // namespace gradwire::nccl::history
