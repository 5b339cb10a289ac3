// What the histories of a process share: the memory, and a thread that watches over it.
//
// NCCL calls the plugin only while messages are open. Memory often runs short at other times, such
// as while a checkpoint is gathered.
#pragma once

#include <thread>

#include "nccl/history/registry.h"

namespace gradwire::nccl::history {

class Monitor {
 public:
  explicit Monitor(Settings settings) : budget_(std::move(settings)) {}
  ~Monitor();

  Budget& budget() noexcept { return budget_; }
  SegmentPool& pool() noexcept { return pool_; }
  Registry& registry() noexcept { return registry_; }

  /// Starts the thread unless it runs. Returns false if that fails, and then nothing may be stored.
  bool start();

 private:
  void run();
  /// Returns false if the thread has to end instead.
  bool sleep_until(std::chrono::steady_clock::time_point time);

  Budget budget_;
  SegmentPool pool_{budget_};
  Registry registry_{pool_};
  Mutex mutex_;
  Condition has_stopped_;
  bool is_stopping_ GRADWIRE_GUARDED_BY(mutex_) = false;
  std::thread thread_;
};

}  // namespace gradwire::nccl::history
