#include "nccl/history/monitor.h"

#include <pthread.h>

#include "gradwire/error.h"
#include "transport/worker_pool.h"

namespace gradwire::nccl::history {

Monitor::~Monitor() {
  {
    const std::scoped_lock lock(mutex_);
    is_stopping_ = true;
  }
  has_stopped_.notify_one();
  if (thread_.joinable()) thread_.join();
}

bool Monitor::watch(const void* owner, Check check) {
  const std::scoped_lock lock(mutex_);
  try {
    if (!thread_.joinable()) {
      thread_ = transport::start_thread([this] { run(); });
      ::pthread_setname_np(thread_.native_handle(), "gradwire-memory");
    }
  } catch (const Error&) {
    return false;
  }
  checks_[owner] = std::move(check);
  return true;
}

void Monitor::forget(const void* owner) {
  const std::scoped_lock lock(mutex_);
  checks_.erase(owner);
}

void Monitor::run() {
  std::unique_lock lock(mutex_);
  const auto interval = budget_.settings().check_interval;
  while (!has_stopped_.wait_for(lock, interval, [&] { return is_stopping_; })) {
    try {
      const double excess = budget_.excess_share();
      for (const auto& [owner, check] : checks_) check(excess);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
      // An exception must not end the job's process. The next round tries again.
    }
  }
}

}  // namespace gradwire::nccl::history
