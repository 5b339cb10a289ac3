#include "transport/connection/worker_pool.h"

#include <algorithm>
#include <csignal>
#include <ctime>
#include <pthread.h>
#include <system_error>
#include <utility>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

/// This is the usual period of a quota, and ten ticks of the kernel's counters of idle time.
constexpr std::chrono::milliseconds kLoadInterval{100};
/// A core counts as spare if other threads use no more than this share of it.
constexpr double kToleratedLoad = 0.25;

double cpu_seconds([[maybe_unused]] std::thread& thread) {
  timespec time{};
#ifdef __linux__
  clockid_t clock{};
  if (::pthread_getcpuclockid(thread.native_handle(), &clock) == 0) ::clock_gettime(clock, &time);
#endif
  return static_cast<double>(time.tv_sec) + static_cast<double>(time.tv_nsec) / 1e9;
}

}  // namespace

std::thread start_thread(std::function<void()> function) {
  sigset_t all{};
  sigset_t before{};
  sigfillset(&all);
  ::pthread_sigmask(SIG_SETMASK, &all, &before);
  std::thread thread;
  std::error_code failure;
  try {
    thread = std::thread(std::move(function));
  } catch (const std::system_error& error) {
    failure = error.code();
  }
  ::pthread_sigmask(SIG_SETMASK, &before, nullptr);
  if (failure) fail(ErrorKind::limit, "cannot start a thread: {}", failure.message());
  widen_cpu_mask(thread);
#ifdef __linux__
  ::pthread_setname_np(thread.native_handle(), "gradwire");
#endif
  return thread;
}

WorkerPool::WorkerPool(unsigned max_threads, bool needs_spare_cores, std::filesystem::path root)
    : max_threads_(max_threads),
      needs_spare_cores_(needs_spare_cores),
      root_(std::move(root)),
      spare_cores_(max_threads > 0 ? read_cpu_usage(0, root_) : CpuUsage{}),
      max_working_(needs_spare_cores ? 0 : max_threads),
      next_measurement_(std::chrono::steady_clock::now() + kLoadInterval) {}

WorkerPool::~WorkerPool() {
  {
    const Lock lock(mutex_);
    is_stopping_ = true;
  }
  has_task_.notify_all();
  for (std::thread& thread : threads_) thread.join();
}

void WorkerPool::request_help(Task& task) {
  if (max_threads_ == 0) return;
  const Lock lock(mutex_);
  wake_thread(enqueue(task));
}

void WorkerPool::set_pending(Task& task, bool is_pending) {
  if (max_threads_ == 0) return;
  const Lock lock(mutex_);
  if (task.is_pending_ == is_pending) return;
  if (is_pending) pending_.push_back(&task);
  if (!is_pending) std::erase(pending_, &task);
  task.is_pending_ = is_pending;
}

void WorkerPool::request_help_with_others(const Task& task) {
  if (max_threads_ == 0) return;
  const Lock lock(mutex_);
  if (queue_.empty()) {
    for (Task* const other : pending_)
      if (other != &task && other->running_ == 0) enqueue(*other);
  }
  wake_thread(true);
}

void WorkerPool::withdraw(Task& task) {
  const Lock lock(mutex_);
  ++task.withdrawals_;
  std::erase(queue_, &task);
  task.is_queued_ = false;
  while (task.running_ > 0) has_left_task_.wait(mutex_);
  std::erase(pending_, &task);
  task.is_pending_ = false;
  --task.withdrawals_;
}

bool WorkerPool::enqueue(Task& task) {
  if (task.is_queued_ || task.withdrawals_ > 0) return false;
  queue_.push_back(&task);
  task.is_queued_ = true;
  return true;
}

void WorkerPool::wake_thread(bool has_new_work) {
  // A worker measures the load, because reading the counters of many cores would delay the caller.
  if (std::chrono::steady_clock::now() >= next_measurement_) {
    next_measurement_ = std::chrono::steady_clock::time_point::max();
    should_measure_ = true;
  } else if (!has_new_work || !can_take_task()) {
    return;
  }
  if (sleeping_ > 0) {
    has_task_.notify_one();
  } else if (threads_.size() < std::max(max_working_, 1U)) {
    add_thread();
  }
}

void WorkerPool::add_thread() {
  try {
    threads_.reserve(threads_.size() + 1);
    threads_.push_back(start_thread([this] { work(); }));
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch)
    // The process may not start more threads. Callers do all the work that nobody helps with.
  }
}

void WorkerPool::work() {
  const Lock lock(mutex_);
  while (true) {
    ++sleeping_;
    while (!is_stopping_ && !should_measure_ && !can_take_task()) has_task_.wait(mutex_);
    --sleeping_;
    if (is_stopping_) return;
    if (std::exchange(should_measure_, false)) {
      measure();
      continue;
    }
    Task& task = *queue_.front();
    queue_.pop_front();
    task.is_queued_ = false;
    ++task.running_;
    ++working_;
    bool had_work = false;
    {
      const Unlocked unlocked(mutex_);
      had_work = task.step();
    }
    --working_;
    if (had_work) enqueue(task);
    if (--task.running_ == 0) has_left_task_.notify_all();
  }
}

void WorkerPool::measure() {
  double own_s = 0;
  for (std::thread& thread : threads_) own_s += cpu_seconds(thread);
  double spare = 0;
  try {
    const Unlocked unlocked(mutex_);
    spare = spare_cores_.update(read_cpu_usage(own_s, root_));
  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
    // No core counts as spare until the next measurement.
  }
  if (needs_spare_cores_)
    max_working_ = std::min(max_threads_, static_cast<unsigned>(spare + kToleratedLoad));
  parallelism_ = 1 + std::min<double>(spare, max_working_);
  next_measurement_ = std::chrono::steady_clock::now() + kLoadInterval;
}

}  // namespace gradwire::transport
