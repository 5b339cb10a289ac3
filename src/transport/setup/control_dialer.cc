#include "transport/setup/control_dialer.h"

#include "gradwire/error.h"

namespace gradwire::transport {
namespace {

constexpr std::uint64_t kMinRetryBytes = std::uint64_t{1} << 20U;
constexpr std::uint64_t kMaxRetryBytes = std::uint64_t{1} << 30U;

}  // namespace

ControlDialer::ControlDialer(const Endpoint& endpoint, Options options, bool is_needed_at_once)
    : endpoint_(endpoint),
      options_(std::move(options)),
      next_attempt_(is_needed_at_once ? 0 : options_.min_striped_bytes),
      retry_interval_(kMinRetryBytes) {
  options_.sender_id = kIsControlSocket;
  options_.retries_if_refused = 0;
}

void ControlDialer::advance(std::uint64_t sent_bytes, const Socket& other) {
  if (socket_.is_open() || sent_bytes < next_attempt_) return;
  if (!dialer_ && are_descriptors_scarce(SocketPurpose::control, other.free_descriptors())) {
    obstacle_ = Obstacle::few_descriptors;
    next_attempt_ = sent_bytes + kMinRetryBytes;
    return;
  }
  descriptor_.resize(1);
  if (!dialer_) dialer_.emplace(endpoint_, options_);
  if (obstacle_ == Obstacle::little_traffic) obstacle_ = Obstacle::none;
  try {
    std::optional<GreetedSocket> greeted = dialer_->poll();
    if (!greeted) return;
    socket_ = ControlSocket(std::move(greeted->socket));
    obstacle_ = Obstacle::none;
    retry_interval_ = kMinRetryBytes;
  } catch (const Error&) {
    obstacle_ = Obstacle::control_socket_failed;
    descriptor_.resize(0);
    retry_interval_ = std::min(2 * retry_interval_, kMaxRetryBytes);
  }
  dialer_.reset();
  next_attempt_ = sent_bytes + retry_interval_;
}

std::optional<Reply> ControlDialer::receive() {
  if (!socket_.is_open()) return std::nullopt;
  const std::optional<Reply> reply = socket_.receive();
  if (!socket_.is_open()) {
    obstacle_ = Obstacle::control_socket_failed;
    descriptor_.resize(0);
  }
  return reply;
}

std::size_t ControlDialer::give_way() {
  if (descriptor_.size() == 0) return 0;
  dialer_.reset();
  socket_ = {};
  obstacle_ = Obstacle::few_descriptors;
  descriptor_.resize(0);
  return 1;
}

}  // namespace gradwire::transport
