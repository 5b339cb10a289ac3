#include "nccl/history/monitor.h"

#include <pthread.h>

#include "gradwire/error.h"
#include "transport/connection/worker_pool.h"

namespace gradwire::nccl::history {

Monitor::~Monitor() {
  {
    const Lock lock(mutex_);
    is_stopping_ = true;
  }
  has_stopped_.notify_one();
  if (thread_.joinable()) thread_.join();
}

bool Monitor::start() {
  const Lock lock(mutex_);
  if (thread_.joinable()) return true;
  try {
    thread_ = transport::start_thread([this] { run(); });
  } catch (const Error&) {
    return false;
  }
  ::pthread_setname_np(thread_.native_handle(), "gradwire-memory");
  return true;
}

bool Monitor::sleep_until(std::chrono::steady_clock::time_point time) {
  const Lock lock(mutex_);
  while (!is_stopping_)
    if (!has_stopped_.wait_until(mutex_, time)) return true;
  return false;
}

void Monitor::run() {
  auto last_check = transport::Clock::now();
  while (sleep_until(last_check + budget_.settings().check_interval)) {
    try {
      const auto now = transport::Clock::now();
      const Pressure pressure{
          .elapsed = now - std::exchange(last_check, now),
          .excess_share = budget_.excess_share(),
          .is_memory_wanted = pool_.take_refusal(),
      };
      pool_.mark_reclaimable();
      registry_.check(pressure);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
      // An exception must not end the job's process. The next round tries again.
    }
  }
}

}  // namespace gradwire::nccl::history
