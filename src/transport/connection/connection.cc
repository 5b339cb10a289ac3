#include "transport/connection/connection.h"

#include "base/formatted.h"

namespace gradwire::transport {
namespace {

/// The owner's other connections wait while progress() runs, so it returns after this many steps.
constexpr int kStepsPerCall = 8;
/// A smaller message would be done before a worker has woken up.
constexpr std::size_t kMinHandedOverBytes = std::size_t{128} << 10U;
/// A dispatcher that looked more often would keep the mutex from the workers.
constexpr std::chrono::microseconds kDispatchInterval{10};

}  // namespace

bool Connection::progress(const Completion& message) {
  for (int i = 0; i < kStepsPerCall && !message.is_done; ++i) {
    const Clock::time_point start = Clock::now();
    const Role role = role_of_owner();
    if (role == Role::dispatcher && is_attended()) {
      if (start < next_dispatch_) return false;
      next_dispatch_ = start + kDispatchInterval;
    }
    if (!step_as(role)) break;
    context_->wait_meter()->add_work(Clock::now() - start);
    // Workers run out of work unless the owner soon returns to post new messages.
    if (role == Role::worker && is_attended() && context_->workers().has_threads()) break;
  }
  if (message.is_done) return true;
  const Lock lock(mutex_);
  if (error_ && !message.is_done) throw Error(*error_);
  return message.is_done;
}

Connection::Role Connection::role_of_owner() const noexcept {
  const WorkerPool& pool = context_->workers();
  const bool dispatches = options().always_hands_over ? pool.has_threads() : pool.can_take_over();
  return dispatches ? Role::dispatcher : Role::worker;
}

bool Connection::hands_over(Role role, std::size_t bytes) const noexcept {
  return role == Role::dispatcher && (bytes >= kMinHandedOverBytes || options().always_hands_over);
}

void Connection::hand_over(std::size_t steps) {
  if (steps == 0) return;
  const Unlocked unlocked(mutex_);
  context_->workers().request_help(*this, static_cast<unsigned>(steps));
}

void Connection::request_help(bool has_more) {
  if (options().threads == 1) return;
  const Unlocked unlocked(mutex_);
  if (has_more) {
    context_->workers().request_help(*this);
  } else {
    context_->workers().request_help_with_others(*this);
  }
}

bool Connection::step_as(Role role) noexcept {
  const Lock lock(mutex_);
  return !error_ && guarded([&]() GRADWIRE_REQUIRES(mutex_) { return advance(role); });
}

bool Connection::watch(Poller& poller) {
  const Lock lock(mutex_);
  return !error_ && watch_sockets(poller);
}

std::optional<Error> Connection::failure() {
  const Lock lock(mutex_);
  return error_;
}

void Connection::abort(const Error& error) {
  const Lock lock(mutex_);
  peer_.clear();
  record_failure(error.kind(), error.what());
}

void Connection::record_failure(ErrorKind kind, const char* cause) {
  if (error_) return;
  const char* const prefix = kind == ErrorKind::corrupt ? "a message arrived damaged: " : "";
  // Before the peer has greeted, the cause names its address.
  error_.emplace(kind, peer_.empty() ? cause : formatted("peer {}: {}{}", peer_, prefix, cause));
  count_event();
  shut_down_sockets();
}

}  // namespace gradwire::transport
