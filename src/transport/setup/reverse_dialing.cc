#include "transport/setup/reverse_dialing.h"

#include "base/formatted.h"

namespace gradwire::transport {
namespace {

Error loss_of(const GreetedSocket& control, int error) {
  return {ErrorKind::transport, formatted("peer {}: {}", control.peer, describe_failure(error))};
}

}  // namespace

void ReverseSockets::add(GreetedSocket greeted) {
  const std::scoped_lock lock(mutex_);
  if (control_.socket.is_open()) {
    sockets_.push_back(std::move(greeted));
  } else {
    control_ = std::move(greeted);
    write_requests();
  }
}

void ReverseSockets::request() {
  const std::scoped_lock lock(mutex_);
  ++unwritten_requests_;
  write_requests();
}

// A connection makes so few requests that the socket always has space for them.
void ReverseSockets::write_requests() {
  if (control_.socket.is_open())
    control_.socket.write(Bytes(std::exchange(unwritten_requests_, 0)));
}

bool ReverseSockets::has_socket() {
  const std::scoped_lock lock(mutex_);
  return !sockets_.empty();
}

std::optional<GreetedSocket> ReverseSockets::take() {
  const std::scoped_lock lock(mutex_);
  if (sockets_.empty()) {
    if (control_.socket.has_peer_closed()) throw loss_of(control_, IoResult::kEndOfStream);
    return std::nullopt;
  }
  GreetedSocket first = std::move(sockets_.front());
  sockets_.pop_front();
  return first;
}

ReverseDialer::ReverseDialer(const Endpoint& sender, Options options)
    : sender_(sender), options_(std::make_unique<Options>(std::move(options))) {
  dialers_.emplace_back(sender_, *options_);
}

std::optional<GreetedSocket> ReverseDialer::poll() {
  if (control_.socket.is_open() && !failure_) read_requests();
  for (auto dialer = dialers_.begin(); dialer != dialers_.end();) {
    try {
      std::optional<GreetedSocket> greeted = dialer->poll();
      dialer = greeted ? dialers_.erase(dialer) : dialer + 1;
      if (greeted && control_.socket.is_open()) return greeted;
      if (greeted) control_ = std::move(*greeted);
    } catch (const Error& error) {
      dialer = dialers_.erase(dialer);
      give_up(error);
    }
  }
  return std::nullopt;
}

void ReverseDialer::watch(Poller& poller) const {
  if (control_.socket.is_open() && !failure_)
    poller.watch(control_.socket, Socket::Direction::read);
  for (const Dialer& dialer : dialers_) dialer.watch(poller);
}

void ReverseDialer::read_requests() {
  std::array<std::uint8_t, kMaxSockets> requests{};
  const IoResult result = control_.socket.read(requests);
  for (std::size_t i = 0; i < result.bytes && dialers_.size() < kMaxSockets; ++i)
    dialers_.emplace_back(sender_, *options_);
  if (result.error != 0) give_up(loss_of(control_, result.error));
}

void ReverseDialer::give_up(const Error& error) {
  if (!failure_) failure_ = error;
  control_.socket.shut_down();
}

}  // namespace gradwire::transport
