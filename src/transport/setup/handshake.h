// Setting up one socket without blocking: the Dialer connects and greets, and the Listener replies
// to those who know its secret.
#pragma once

#include <deque>

#include "transport/options.h"
#include "transport/sockets/poller.h"
#include "transport/wire.h"

namespace gradwire::transport {

/// What a sender needs in order to reach a receiver. It must travel by a trusted channel.
struct Endpoint {
  Address address;
  Secret secret{};
};

/// Throws Error(io) if the system has no source of random bytes.
Secret random_secret();

/// A socket on which both sides have greeted.
struct GreetedSocket {
  Socket socket;
  std::string peer;          ///< the peer's host name and address, for messages
  unsigned max_sockets = 1;  ///< that the connection may grow to
  std::uint32_t sender_id = 0;
};

class Dialer {
 public:
  /// `options` must outlive the dialer.
  Dialer(const Endpoint& endpoint, const Options& options)
      : endpoint_(endpoint), options_(&options) {}

  /// Returns the socket once the listener has replied. Failed attempts are repeated as the
  /// options say.
  /// Throws an Error that names the peer if it is unreachable or runs another version.
  std::optional<GreetedSocket> poll();
  /// Adds what poll() waits for. Returns whether it can go on at once.
  bool watch(Poller& poller) const;

 private:
  /// Advances the current attempt and returns the error that ended it, or 0.
  int exchange_greetings();
  void retry(int error);
  std::optional<GreetedSocket> poll_reversed();

  Endpoint endpoint_;
  const Options* options_;
  Socket socket_;
  std::optional<Greeting> greeting_;  ///< set once TCP has connected
  std::size_t written_ = 0;
  GreetingBytes reply_{};
  std::size_t received_ = 0;
  unsigned refusals_ = 0, misses_ = 0, hang_ups_ = 0;
  Clock::time_point next_attempt_;
  bool has_requested_ = false;  ///< a socket from Options::reverse_sockets
};

class Listener {
 public:
  /// Listens on a free port of the address. `options` must outlive the listener. `reply_id` is
  /// the `sender_id` of its replies.
  Listener(const Endpoint& local, const Options& options, std::uint32_t reply_id = 0);

  const Endpoint& endpoint() const noexcept { return endpoint_; }

  /// Returns the next socket whose greeting had the secret, and silently drops all others.
  /// Throws an Error that names the peer if it runs another version.
  std::optional<GreetedSocket> poll();
  void watch(Poller& poller) const;

 private:
  /// An accepted socket whose greeting is not complete yet.
  struct Candidate {
    Socket socket;
    Address origin;
    Clock::time_point deadline;
    GreetingBytes bytes{};
    std::size_t received = 0;
  };

  /// Reads more of a greeting. It closes the candidate's socket unless more bytes may come.
  std::optional<GreetedSocket> examine(Candidate& candidate);

  const Options* options_;
  std::uint32_t reply_id_;
  Socket socket_;
  Endpoint endpoint_;
  std::deque<Candidate> candidates_;
};

}  // namespace gradwire::transport
