#include "transport/setup/handshake.h"

#include <cerrno>
#include <unistd.h>

#include <sys/random.h>

#include "base/fail.h"
#include "transport/setup/reverse_dialing.h"

namespace gradwire::transport {
namespace {

/// A listener hangs up on a greeting that an outage has delayed, but also on a wrong secret.
constexpr unsigned kRetriesIfHungUp = 4;

/// Silent strangers can hold only this many descriptors, and only for this long. A dialer that is
/// dropped along with them tries again.
constexpr std::size_t kMaxCandidates = kMaxSockets;
constexpr std::chrono::seconds kGreetingTimeout{30};

/// Returns the name of the peer, after checking its version.
std::string identify(const Greeting& greeting, const Address& address, const Options& options) {
  std::string peer = formatted("{} ({})", greeting.host, to_string(address));
  if (greeting.version != options.version) {
    fail(ErrorKind::transport,
         "peer {} runs gradwire {}, but this process runs {}; install the same version on all "
         "nodes",
         peer, greeting.version, options.version);
  }
  return peer;
}

/// On a short path the count grows only with a history, so other receivers close their listeners.
unsigned max_sockets_for(const Socket& socket, const Options& options) {
  const bool is_long = socket.state().min_round_trip_s >= kLongRoundTripSeconds;
  return is_long ? options.max_sockets : options.min_sockets;
}

}  // namespace

Secret random_secret() {
  Secret secret{};
  if (::getentropy(secret.data(), secret.size()) != 0)
    fail(ErrorKind::io, "cannot draw a connection's secret: the system has no random source");
  return secret;
}

std::optional<GreetedSocket> Dialer::poll() {
  if (options_->reverse_sockets) return poll_reversed();
  if (!socket_.is_open()) {
    if (Clock::now() < next_attempt_) return std::nullopt;
    socket_ = Socket::create(endpoint_.address.is_ipv6);
    socket_.configure(*options_);
    socket_.secure(*options_, false);
  }
  if (const int error = exchange_greetings(); error != 0) retry(error);
  if (!greeting_ || received_ < reply_.size()) return std::nullopt;
  const std::optional<Greeting> reply = read_greeting(reply_, endpoint_.secret, true);
  if (!reply) {
    fail(ErrorKind::transport, "peer {}: another program answers on port {}",
         to_string(endpoint_.address), endpoint_.address.port);
  }
  return GreetedSocket{
      .socket = std::move(socket_),
      .peer = identify(*reply, endpoint_.address, *options_),
      .max_sockets = greeting_->max_sockets,
      .sender_id = reply->sender_id,
  };
}

std::optional<GreetedSocket> Dialer::poll_reversed() {
  if (!std::exchange(has_requested_, true)) options_->reverse_sockets->request();
  std::optional<GreetedSocket> greeted = options_->reverse_sockets->take();
  if (greeted) greeted->max_sockets = max_sockets_for(greeted->socket, *options_);
  return greeted;
}

bool Dialer::watch(Poller& poller) const {
  if (options_->reverse_sockets) return !has_requested_ || options_->reverse_sockets->has_socket();
  if (!socket_.is_open()) {
    poller.wake_by(next_attempt_);
    return Clock::now() >= next_attempt_;
  }
  const bool has_greeted = written_ == Greeting::kBytes;
  poller.watch(socket_, has_greeted ? Socket::Direction::read : Socket::Direction::write);
  return false;
}

int Dialer::exchange_greetings() {
  if (!greeting_) {
    const int error = socket_.connect(endpoint_.address);
    if (error != 0) return error == EINPROGRESS ? 0 : error;
    greeting_ = Greeting{
        .secret = endpoint_.secret,
        .max_sockets = max_sockets_for(socket_, *options_),
        .sender_id = options_->sender_id,
        .version = options_->version,
        .host = host_name(),
    };
  }
  if (written_ < Greeting::kBytes) {
    const GreetingBytes bytes = write_greeting(*greeting_);
    const IoResult result = socket_.write(ByteSpan(bytes).subspan(written_));
    written_ += result.bytes;
    return result.error;
  }
  const IoResult result = socket_.read(std::span(reply_).subspan(received_));
  received_ += result.bytes;
  return result.error;
}

void Dialer::retry(int error) {
  unsigned retries = kRetriesIfHungUp;
  unsigned* failures = &hang_ups_;
  if (!greeting_) {
    const bool is_refused = error == ECONNREFUSED;
    retries = is_refused ? options_->retries_if_refused : options_->retries_if_unreachable;
    failures = is_refused ? &refusals_ : &misses_;
  }
  if (++*failures > retries) {
    fail(ErrorKind::transport, "peer {}, port {}: {}", to_string(endpoint_.address),
         endpoint_.address.port, describe_failure(error));
  }
  socket_ = {};
  greeting_.reset();
  written_ = received_ = 0;
  next_attempt_ = Clock::now() + (refusals_ + misses_ + hang_ups_) * options_->retry_step;
}

Listener::Listener(const Endpoint& local, const Options& options, std::uint32_t reply_id)
    : options_(&options),
      reply_id_(reply_id),
      socket_(Socket::listen(local.address)),
      endpoint_{.address = socket_.local_address(), .secret = local.secret} {
  // The receive buffer determines the window scale, which is agreed before a socket is accepted.
  socket_.configure(options);
}

void Listener::watch(Poller& poller) const {
  poller.watch(socket_, Socket::Direction::read);
  for (const Candidate& candidate : candidates_)
    if (candidate.socket.is_open()) poller.watch(candidate.socket, Socket::Direction::read);
}

std::optional<GreetedSocket> Listener::poll() {
  std::erase_if(candidates_, [](const Candidate& each) { return !each.socket.is_open(); });
  // One new socket per call gives each candidate many chances before a flood can displace it.
  if (auto accepted = socket_.accept()) {
    if (candidates_.size() == kMaxCandidates) candidates_.pop_front();
    accepted->first.secure(*options_, true);
    candidates_.push_back({
        .socket = std::move(accepted->first),
        .origin = accepted->second,
        .deadline = Clock::now() + kGreetingTimeout,
    });
  }
  for (Candidate& candidate : candidates_)
    if (auto greeted = examine(candidate)) return greeted;
  return std::nullopt;
}

std::optional<GreetedSocket> Listener::examine(Candidate& candidate) {
  const IoResult result =
      candidate.socket.read(std::span(candidate.bytes).subspan(candidate.received));
  candidate.received += result.bytes;
  const bool is_complete = candidate.received == Greeting::kBytes;
  if (!is_complete && result.error == 0 && Clock::now() < candidate.deadline) return std::nullopt;

  Socket socket = std::move(candidate.socket);
  if (!is_complete) return std::nullopt;
  const std::optional<Greeting> greeting = read_greeting(candidate.bytes, endpoint_.secret, false);
  if (!greeting) return std::nullopt;
  socket.configure(*options_);
  // The reply goes out before the versions are compared, so that both sides report a mismatch. A
  // new socket's buffer always has space for it.
  const GreetingBytes reply = write_greeting({
      .secret = endpoint_.secret,
      .is_reply = true,
      .sender_id = reply_id_,
      .version = options_->version,
      .host = host_name(),
  });
  if (socket.write(reply).bytes != reply.size()) return std::nullopt;
  return GreetedSocket{
      .socket = std::move(socket),
      .peer = identify(*greeting, candidate.origin, *options_),
      .max_sockets = std::min(greeting->max_sockets, kMaxSockets),
      .sender_id = greeting->sender_id,
  };
}

}  // namespace gradwire::transport
