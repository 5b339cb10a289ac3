#include "transport/worker_pool.h"

#include <csignal>
#include <pthread.h>
#include <system_error>

#include "base/fail.h"

namespace gradwire::transport {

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
#ifdef __linux__
  ::pthread_setname_np(thread.native_handle(), "gradwire");
#endif
  return thread;
}

WorkerPool::~WorkerPool() {
  {
    const std::scoped_lock lock(mutex_);
    is_stopping_ = true;
  }
  has_task_.notify_all();
  for (std::thread& thread : threads_) thread.join();
}

void WorkerPool::request_help(Task& task) {
  if (max_threads_ == 0) return;
  const std::scoped_lock lock(mutex_);
  if (!enqueue(task)) return;
  if (sleeping_ > 0) {
    has_task_.notify_one();
  } else if (threads_.size() < max_threads_) {
    add_thread();
  }
}

void WorkerPool::withdraw(Task& task) {
  std::unique_lock lock(mutex_);
  ++task.withdrawals_;
  std::erase(queue_, &task);
  task.is_queued_ = false;
  has_left_task_.wait(lock, [&] { return task.running_ == 0; });
  --task.withdrawals_;
}

bool WorkerPool::enqueue(Task& task) {
  if (task.is_queued_ || task.withdrawals_ > 0) return false;
  queue_.push_back(&task);
  task.is_queued_ = true;
  return true;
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
  std::unique_lock lock(mutex_);
  while (true) {
    ++sleeping_;
    has_task_.wait(lock, [&] { return is_stopping_ || !queue_.empty(); });
    --sleeping_;
    if (is_stopping_) return;
    Task& task = *queue_.front();
    queue_.pop_front();
    task.is_queued_ = false;
    ++task.running_;
    lock.unlock();
    const bool had_work = task.step();
    lock.lock();
    if (had_work) enqueue(task);
    if (--task.running_ == 0) has_left_task_.notify_all();
  }
}

}  // namespace gradwire::transport
