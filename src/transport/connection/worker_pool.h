// Threads that code and move the pieces of busy connections.
#pragma once

#include <atomic>
#include <deque>
#include <functional>
#include <list>
#include <thread>
#include <vector>

#include "base/threads/mutex.h"
#include "base/threads/spare_cores.h"

namespace gradwire::transport {

/// Starts a thread on which the program's signal handlers never run. It may use all cores of the
/// process, even if the caller is confined to fewer. Throws Error(limit).
std::thread start_thread(std::function<void()> function);

enum class ThreadLimit : std::uint8_t {
  unmeasured,
  setting,
  maximum,
  affinity,
  quota,
  load,
  refused,  ///< The system has refused to start another thread.
};

struct UsableThreads {
  unsigned count = 1;  ///< This includes the caller.
  ThreadLimit limit = ThreadLimit::unmeasured;
};

/// Threads start when they are first needed, and sleep while no task has work. The pool alone
/// judges how many may work, and does so while it is used: NCCL widens the CPU mask of its threads
/// only after it has initialized the plugin.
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

    /// Whether a thread of the pool is in step(), or has been asked to enter it.
    bool is_attended() const noexcept { return requests_ + running_ > 0; }

   private:
    friend WorkerPool;
    // These change only under the pool's mutex.
    std::atomic<unsigned> requests_ = 0;  ///< The task is in the queue unless this is 0.
    std::atomic<unsigned> running_ = 0;
    bool is_pending_ = false;
    unsigned withdrawals_ = 0;
  };

  struct Limits {
    unsigned max_threads = 0;
    /// Only as many threads work as there are cores that nothing else uses. Otherwise each of
    /// them is assumed to have a core.
    bool needs_spare_cores = false;
    /// This many may work for each pending task even then, within the mask and the quota.
    unsigned threads_per_task = 0;
  };

  /// `root` stands in for "/" in tests.
  explicit WorkerPool(Limits limits, std::filesystem::path root = "/");
  /// All tasks must have been withdrawn.
  ~WorkerPool();

  /// Lets so many more threads call task.step() until that returns false. Earlier requests that no
  /// thread has taken yet count toward that number.
  void request_help(Task& task, unsigned threads = 1);
  /// A pending task may get work at any time without asking for help, as when bytes arrive.
  void set_pending(Task& task, bool is_pending);
  /// Lets one more thread try the other pending tasks, while the caller is busy with this one.
  void request_help_with_others(const Task& task);
  /// Returns when no thread of the pool is in the task, which is then no longer pending. None
  /// enters it before the next request.
  void withdraw(Task& task);

  /// How many threads, including the caller, can work at once, given the CPU mask, the quota and
  /// the load. It is kept current for as long as help is requested.
  double parallelism() const noexcept { return parallelism_.load(std::memory_order_relaxed); }
  /// Returns the same in whole threads, and why they are not more.
  UsableThreads usable_threads() const noexcept {
    return {.count = 1 + max_working_, .limit = limit_};
  }

  /// The total time of the steps in which the pool's threads have found work.
  double work_s() const noexcept { return work_s_.load(std::memory_order_relaxed); }
  /// Whether a request would find a thread with an idle core, so that the caller need not work.
  bool can_take_over() const noexcept { return can_take_over_.load(std::memory_order_relaxed); }
  /// Whether any thread may work at all.
  bool has_threads() const noexcept { return max_working_ > 0; }

 private:
  struct Worker {
    std::thread thread;
    Condition woken;
    bool is_asleep = false;
  };

  void enqueue(Task& task, unsigned threads) GRADWIRE_REQUIRES(mutex_);
  void wake_threads(unsigned count) GRADWIRE_REQUIRES(mutex_);
  bool wake_thread() GRADWIRE_REQUIRES(mutex_);
  bool add_thread() GRADWIRE_REQUIRES(mutex_);
  void update_capacity() GRADWIRE_REQUIRES(mutex_);
  void work(Worker& self);
  bool should_search() const GRADWIRE_REQUIRES(mutex_);
  void search() GRADWIRE_REQUIRES(mutex_);
  /// Returns the time of the step, or 0 if it has found no work.
  std::chrono::nanoseconds run_next_task() GRADWIRE_REQUIRES(mutex_);
  void measure() GRADWIRE_REQUIRES(mutex_);
  ThreadLimit find_limit() const GRADWIRE_REQUIRES(mutex_);

  Limits limits_;
  std::filesystem::path root_;
  SpareCores spare_cores_;
  std::atomic<double> parallelism_ = 1, work_s_ = 0;
  std::atomic<bool> can_take_over_ = false;
  std::atomic<unsigned> max_working_ = 0;
  std::atomic<ThreadLimit> limit_;
  Mutex mutex_;
  Condition has_left_task_;
  std::deque<Task*> queue_ GRADWIRE_GUARDED_BY(mutex_);
  unsigned requests_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< of all tasks
  std::vector<Task*> pending_ GRADWIRE_GUARDED_BY(mutex_);
  std::list<Worker> workers_;
  /// The last one to fall asleep wakes first, since its caches are the warmest.
  std::vector<Worker*> sleepers_ GRADWIRE_GUARDED_BY(mutex_);
  /// This falls below the limit if the process may not start more threads.
  unsigned max_threads_ GRADWIRE_GUARDED_BY(mutex_);
  /// At the last measurement, so many cores were spare, and the mask and the quota allowed so many
  /// threads besides the caller.
  double spare_ GRADWIRE_GUARDED_BY(mutex_);
  unsigned allowed_ GRADWIRE_GUARDED_BY(mutex_);
  unsigned waking_ GRADWIRE_GUARDED_BY(mutex_) = 0, working_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::chrono::steady_clock::time_point next_measurement_ GRADWIRE_GUARDED_BY(mutex_);
  bool should_measure_ GRADWIRE_GUARDED_BY(mutex_) = false;
  bool is_stopping_ GRADWIRE_GUARDED_BY(mutex_) = false;
};

}  // namespace gradwire::transport
