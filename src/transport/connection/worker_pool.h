// Threads that help with the connections that currently have more work than one thread can do.
#pragma once

#include <atomic>
#include <deque>
#include <functional>
#include <thread>
#include <vector>

#include "base/threads/mutex.h"
#include "base/threads/spare_cores.h"

namespace gradwire::transport {

/// Starts a thread on which the program's signal handlers never run. It may use all cores of the
/// process, even if the caller is confined to fewer. Throws Error(limit).
std::thread start_thread(std::function<void()> function);

/// Threads start when they are first needed, and sleep while no task has work.
class WorkerPool {
 public:
  class Task {
   public:
    Task() = default;
    virtual ~Task() = default;
    Task(const Task&) = delete;
    Task& operator=(const Task&) = delete;
    Task(Task&&) = delete;
    Task& operator=(Task&&) = delete;

    /// Does a bounded amount of work and returns whether there was any. Several threads may call
    /// it at once.
    virtual bool step() noexcept = 0;

   private:
    friend WorkerPool;
    // The pool's mutex guards these.
    bool is_queued_ = false;
    bool is_pending_ = false;
    unsigned running_ = 0;
    unsigned withdrawals_ = 0;
  };

  /// With `needs_spare_cores`, only as many threads work as there are cores that nothing else uses.
  /// `root` stands in for "/" in tests.
  explicit WorkerPool(unsigned max_threads, bool needs_spare_cores = false,
                      std::filesystem::path root = "/");
  /// All tasks must have been withdrawn.
  ~WorkerPool();

  /// Lets one more thread call task.step() until that returns false.
  void request_help(Task& task);
  /// A pending task may get work at any time without asking for help, as when bytes arrive.
  void set_pending(Task& task, bool is_pending);
  /// Lets one more thread try the other pending tasks, while the caller is busy with this one.
  void request_help_with_others(const Task& task);
  /// Returns when no thread of the pool is in the task, which is then no longer pending. None
  /// enters it before the next request.
  void withdraw(Task& task);

  /// How many threads, including the caller, can work at once, given the CPU mask, the quota and
  /// the load. It starts at 1, and is kept current for as long as help is requested.
  double parallelism() const noexcept { return parallelism_.load(std::memory_order_relaxed); }

 private:
  bool enqueue(Task& task) GRADWIRE_REQUIRES(mutex_);
  bool can_take_task() const GRADWIRE_REQUIRES(mutex_) {
    return !queue_.empty() && working_ < max_working_;
  }
  void wake_thread(bool has_new_work) GRADWIRE_REQUIRES(mutex_);
  void add_thread() GRADWIRE_REQUIRES(mutex_);
  void work();
  void measure() GRADWIRE_REQUIRES(mutex_);

  unsigned max_threads_;
  bool needs_spare_cores_;
  std::filesystem::path root_;
  SpareCores spare_cores_;
  std::atomic<double> parallelism_ = 1;
  Mutex mutex_;
  Condition has_task_, has_left_task_;
  std::deque<Task*> queue_ GRADWIRE_GUARDED_BY(mutex_);
  std::vector<Task*> pending_ GRADWIRE_GUARDED_BY(mutex_);
  std::vector<std::thread> threads_;
  unsigned sleeping_ GRADWIRE_GUARDED_BY(mutex_) = 0, working_ GRADWIRE_GUARDED_BY(mutex_) = 0,
                     max_working_ GRADWIRE_GUARDED_BY(mutex_);
  std::chrono::steady_clock::time_point next_measurement_ GRADWIRE_GUARDED_BY(mutex_);
  bool should_measure_ GRADWIRE_GUARDED_BY(mutex_) = false;
  bool is_stopping_ GRADWIRE_GUARDED_BY(mutex_) = false;
};

}  // namespace gradwire::transport
