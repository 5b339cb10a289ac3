#include "nccl/history/monitor.h"

#include <pthread.h>

#include "gradwire/error.h"
#include "transport/worker_pool.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::chrono::milliseconds kBusyInterval{1};
/// Threads that still send could otherwise keep a process from exiting.
constexpr std::chrono::seconds kMaxWaitAtExit{10};

}  // namespace

Monitor::~Monitor() {
  {
    const std::scoped_lock lock(mutex_);
    is_stopping_ = true;
  }
  has_stopped_.notify_one();
  if (thread_.joinable()) thread_.join();
}

bool Monitor::watch(Client& client) {
  const std::scoped_lock lock(mutex_);
  try {
    if (!thread_.joinable()) {
      thread_ = transport::start_thread([this] { run(); });
      ::pthread_setname_np(thread_.native_handle(), "gradwire-memory");
    }
  } catch (const Error&) {
    return false;
  }
  clients_.insert(&client);
  return true;
}

void Monitor::forget(Client& client) {
  while (!client.try_settle()) std::this_thread::sleep_for(kBusyInterval);
  const std::scoped_lock lock(mutex_);
  clients_.erase(&client);
}

void Monitor::settle() {
  const std::scoped_lock lock(mutex_);
  const auto deadline = transport::Clock::now() + kMaxWaitAtExit;
  while (true) {
    bool is_settled = true;
    for (Client* const client : clients_) is_settled &= client->try_settle();
    if (is_settled || transport::Clock::now() > deadline) return;
    std::this_thread::sleep_for(kBusyInterval);
  }
}

void Monitor::check(transport::Clock::duration elapsed) {
  const Pressure pressure{
      .elapsed = elapsed,
      .excess_share = budget_.excess_share(),
      .is_memory_wanted = pool_.take_refusal(),
  };
  pool_.mark_reclaimable();
  registry_.check(pressure);
  for (Client* const client : clients_) client->check(pressure);
}

void Monitor::run() {
  std::unique_lock lock(mutex_);
  const auto interval = budget_.settings().check_interval;
  auto last_check = transport::Clock::now();
  bool is_busy = false;
  const auto next_round = [&] {
    return std::max(transport::Clock::now() + kBusyInterval,
                    is_busy ? last_check : last_check + interval);
  };
  while (!has_stopped_.wait_until(lock, next_round(), [&] { return is_stopping_; })) {
    try {
      const auto now = transport::Clock::now();
      if (now - last_check >= interval) check(now - std::exchange(last_check, now));
      is_busy = false;
      for (Client* const client : clients_) is_busy |= client->serve();
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
      // An exception must not end the job's process. The next round tries again.
    }
  }
}

}  // namespace gradwire::nccl::history
