#include "transport/connection/connection.h"

#include "base/formatted.h"

namespace gradwire::transport {
namespace {

/// The owner's other connections wait while progress() runs, so it returns after this many steps.
constexpr int kStepsPerCall = 8;

}  // namespace

bool Connection::progress(const Completion& message) {
  for (int i = 0; i < kStepsPerCall && !message.is_done; ++i) {
    const Clock::time_point start = Clock::now();
    if (!step()) break;
    context_->wait_meter()->add_work(Clock::now() - start);
  }
  if (message.is_done) return true;
  const Lock lock(mutex_);
  if (error_ && !message.is_done) throw Error(*error_);
  return message.is_done;
}

bool Connection::step() noexcept {
  const Lock lock(mutex_);
  return !error_ && guarded([&]() GRADWIRE_REQUIRES(mutex_) { return advance(); });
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
