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
/// A thread that has run out of work looks for more for twice as long as its last step took, but no
/// longer than this.
constexpr std::chrono::nanoseconds kMaxSearchTime = std::chrono::microseconds(100);
/// A single worker would only replace the caller, and add the time to wake up.
constexpr unsigned kMinCoresToTakeOver = 2;

unsigned whole_cores(double spare) { return static_cast<unsigned>(spare + kToleratedLoad); }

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

WorkerPool::WorkerPool(Limits limits, std::filesystem::path root)
    : limits_(limits),
      root_(std::move(root)),
      spare_cores_(limits.needs_spare_cores ? read_cpu_usage(0, root_) : CpuUsage{}),
      limit_(limits.needs_spare_cores ? ThreadLimit::unmeasured : ThreadLimit::setting),
      max_threads_(limits.max_threads),
      spare_(limits.needs_spare_cores ? 0 : limits.max_threads),
      allowed_(static_cast<unsigned>(allowed_cores(spare_cores_.usage())) - 1),
      next_measurement_(std::chrono::steady_clock::now() + kLoadInterval) {
  sleepers_.reserve(limits.max_threads);
  update_capacity();
}

WorkerPool::~WorkerPool() {
  {
    const Lock lock(mutex_);
    is_stopping_ = true;
    while (!sleepers_.empty()) wake_thread();
  }
  for (Worker& worker : workers_) worker.thread.join();
}

void WorkerPool::request_help(Task& task, unsigned threads) {
  if (limits_.max_threads == 0 || threads == 0) return;
  const Lock lock(mutex_);
  enqueue(task, threads);
  wake_threads(threads);
}

void WorkerPool::set_pending(Task& task, bool is_pending) {
  if (limits_.max_threads == 0) return;
  const Lock lock(mutex_);
  if (task.is_pending_ == is_pending) return;
  if (is_pending) pending_.push_back(&task);
  if (!is_pending) std::erase(pending_, &task);
  task.is_pending_ = is_pending;
  update_capacity();
}

void WorkerPool::request_help_with_others(const Task& task) {
  if (limits_.max_threads == 0) return;
  const Lock lock(mutex_);
  if (queue_.empty()) {
    for (Task* const other : pending_)
      if (other != &task && other->running_ == 0) enqueue(*other, 1);
  }
  wake_threads(1);
}

void WorkerPool::withdraw(Task& task) {
  const Lock lock(mutex_);
  ++task.withdrawals_;
  std::erase(queue_, &task);
  requests_ -= task.requests_.exchange(0);
  while (task.running_ > 0) has_left_task_.wait(mutex_);
  std::erase(pending_, &task);
  task.is_pending_ = false;
  --task.withdrawals_;
}

void WorkerPool::enqueue(Task& task, unsigned threads) {
  if (task.requests_ >= threads || task.withdrawals_ > 0) return;
  if (task.requests_ == 0) queue_.push_back(&task);
  requests_ += threads - task.requests_.exchange(threads);
}

void WorkerPool::wake_threads(unsigned count) {
  // A worker measures the load, because reading the counters of many cores would delay the caller.
  if (const auto now = std::chrono::steady_clock::now(); now >= next_measurement_) {
    next_measurement_ = std::chrono::steady_clock::time_point::max();
    max_threads_ = limits_.max_threads;
    should_measure_ = true;
    if (working_ + waking_ == 0 && !wake_thread() && workers_.empty())
      next_measurement_ = now + kLoadInterval;
  }
  for (; count > 0 && waking_ < requests_ && working_ + waking_ < max_working_; --count)
    if (!wake_thread()) break;
  update_capacity();
}

bool WorkerPool::wake_thread() {
  if (sleepers_.empty()) return add_thread();
  Worker& worker = *sleepers_.back();
  sleepers_.pop_back();
  worker.is_asleep = false;
  ++waking_;
  // The system call takes microseconds, in which other threads need the mutex.
  const Unlocked unlocked(mutex_);
  worker.woken.notify_one();
  return true;
}

bool WorkerPool::add_thread() {
  if (workers_.size() >= max_threads_) return false;
  try {
    std::list<Worker> added(1);
    added.front().thread = start_thread([this, &worker = added.front()] { work(worker); });
    workers_.splice(workers_.end(), added);
    ++waking_;
    return true;
  } catch (const Error&) {
    // Callers do all the work that nobody helps with.
    max_threads_ = static_cast<unsigned>(workers_.size());
    limit_ = ThreadLimit::refused;
    return false;
  }
}

void WorkerPool::update_capacity() {
  const unsigned with_cores = std::min(whole_cores(spare_), max_threads_);
  const unsigned wanted = limits_.threads_per_task * static_cast<unsigned>(pending_.size());
  const unsigned granted = std::min({wanted, allowed_, max_threads_});
  max_working_ = std::max(with_cores, granted);
  parallelism_.store(1 + std::max<double>(std::min<double>(spare_, with_cores), granted),
                     std::memory_order_relaxed);
  can_take_over_ = with_cores >= kMinCoresToTakeOver && working_ + waking_ < with_cores;
}

void WorkerPool::work(Worker& self) {
  const Lock lock(mutex_);
  --waking_;
  std::chrono::steady_clock::time_point awake_until;
  while (!is_stopping_) {
    if (std::exchange(should_measure_, false)) {
      measure();
    } else if (!queue_.empty() && working_ < max_working_) {
      if (const std::chrono::nanoseconds time = run_next_task(); time.count() > 0)
        awake_until = std::chrono::steady_clock::now() + std::min(2 * time, kMaxSearchTime);
    } else if (should_search() && std::chrono::steady_clock::now() < awake_until) {
      search();
    } else {
      update_capacity();
      self.is_asleep = true;
      sleepers_.push_back(&self);
      while (self.is_asleep) self.woken.wait(mutex_);
      --waking_;
    }
  }
}

// With fewer threads than busy connections, the owner has to work too and wakes nobody meanwhile.
bool WorkerPool::should_search() const {
  return whole_cores(spare_) > 0 && working_ < max_working_ && max_working_ <= pending_.size();
}

void WorkerPool::search() {
  for (Task* const task : pending_) enqueue(*task, 1);
  const Unlocked unlocked(mutex_);
  std::this_thread::yield();
}

std::chrono::nanoseconds WorkerPool::run_next_task() {
  Task& task = *queue_.front();
  queue_.pop_front();
  ++task.running_;
  --requests_;
  if (--task.requests_ > 0) queue_.push_back(&task);
  ++working_;
  bool had_work = false;
  std::chrono::nanoseconds time{};
  {
    const Unlocked unlocked(mutex_);
    const auto start = std::chrono::steady_clock::now();
    had_work = task.step();
    if (had_work) time = std::chrono::steady_clock::now() - start;
  }
  --working_;
  if (had_work) {
    work_s_.store(work_s() + std::chrono::duration<double>(time).count(),
                  std::memory_order_relaxed);
    enqueue(task, 1);
  }
  if (--task.running_ == 0) has_left_task_.notify_all();
  return time;
}

void WorkerPool::measure() {
  if (limits_.needs_spare_cores) {
    double own_s = 0;
    for (Worker& worker : workers_) own_s += cpu_seconds(worker.thread);
    double spare = 0;
    try {
      const Unlocked unlocked(mutex_);
      spare = spare_cores_.update(read_cpu_usage(own_s, root_));
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
      // No core counts as spare until the next measurement.
    }
    spare_ = spare;
    allowed_ = static_cast<unsigned>(allowed_cores(spare_cores_.usage())) - 1;
  }
  update_capacity();
  limit_ = find_limit();
  next_measurement_ = std::chrono::steady_clock::now() + kLoadInterval;
}

ThreadLimit WorkerPool::find_limit() const {
  if (max_threads_ < limits_.max_threads) return ThreadLimit::refused;
  if (!limits_.needs_spare_cores) return ThreadLimit::setting;
  if (max_working_ == max_threads_) return ThreadLimit::maximum;
  // The caller and the training script each keep a core of the mask.
  const std::size_t mask = spare_cores_.usage().cores.size();
  if (spare_cores_.is_bound_by_quota() && max_working_ + 1 < mask) return ThreadLimit::quota;
  return max_working_ + 2 >= mask ? ThreadLimit::affinity : ThreadLimit::load;
}

}  // namespace gradwire::transport
