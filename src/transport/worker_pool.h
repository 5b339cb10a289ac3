// Threads that help with the connections that currently have more work than one thread can do.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

namespace gradwire::transport {

/// Starts a thread on which the program's signal handlers never run. Throws Error(limit).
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
    unsigned running_ = 0;
    unsigned withdrawals_ = 0;
  };

  explicit WorkerPool(unsigned max_threads) : max_threads_(max_threads) {}
  /// All tasks must have been withdrawn.
  ~WorkerPool();
  WorkerPool(const WorkerPool&) = delete;
  WorkerPool& operator=(const WorkerPool&) = delete;
  WorkerPool(WorkerPool&&) = delete;
  WorkerPool& operator=(WorkerPool&&) = delete;

  /// Lets one more thread call task.step() until that returns false.
  void request_help(Task& task);
  /// Returns when no thread of the pool is in the task. None enters it before the next request.
  void withdraw(Task& task);

 private:
  bool enqueue(Task& task);
  void add_thread();
  void work();

  unsigned max_threads_;
  std::mutex mutex_;
  std::condition_variable has_task_, has_left_task_;
  std::deque<Task*> queue_;
  std::vector<std::thread> threads_;
  unsigned sleeping_ = 0;
  bool is_stopping_ = false;
};

}  // namespace gradwire::transport
