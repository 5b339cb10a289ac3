// A receiver that listens for its sender, and puts messages into the buffers of posted receives.
#pragma once

#include "transport/connection/receiver.h"
#include "transport/setup/handshake.h"
#include "transport/sockets/descriptor_allowance.h"

namespace gradwire::transport {

class ListeningReceiver final : public Receiver {
 public:
  /// Listens on a free port of `local`. Throws Error(io) if that is not possible.
  ListeningReceiver(std::shared_ptr<Context> context, const Address& local);
  /// Abandons open receives.
  ~ListeningReceiver() override;

  const Endpoint& endpoint() const noexcept { return endpoint_; }

  /// Advances the set-up and returns whether it is complete. Throws Error if it has failed.
  bool accept();

  /// Queues a receive once accept() has returned true. The message may be smaller than `buffer`,
  /// whose remainder is not touched. The content is verified and complete when the receive is done.
  std::shared_ptr<const Completion> receive(std::span<std::uint8_t> buffer);

  /// Does what the sender needs while no receive is open: it accepts sockets, skips superfluous
  /// repeats and reports losses. Any thread may call it, since it touches no receive's buffer.
  void serve_idle();
  /// Closes the control socket and the listener for good, and returns how many descriptors that has
  /// freed. Any thread may call it.
  std::size_t give_way();

 private:
  bool advance(Role role) override GRADWIRE_REQUIRES(mutex_);
  void shut_down_sockets() noexcept override GRADWIRE_REQUIRES(mutex_);
  bool expects_messages() override GRADWIRE_REQUIRES(mutex_) { return !messages().empty(); }
  void on_header(const TransportHeader& header) override GRADWIRE_REQUIRES(mutex_);
  void on_complete(Message& message) override GRADWIRE_REQUIRES(mutex_);

  void count_descriptors() GRADWIRE_REQUIRES(mutex_);
  void adopt(GreetedSocket greeted) GRADWIRE_REQUIRES(mutex_);
  void accept_further_sockets() GRADWIRE_REQUIRES(mutex_);

  /// It closes once the sender can add no socket. A control socket can be replaced at any time.
  std::optional<Listener> listener_ GRADWIRE_GUARDED_BY(mutex_);
  Endpoint endpoint_;
  std::size_t max_sockets_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  bool has_history_ GRADWIRE_GUARDED_BY(mutex_) = false;
  /// It covers the sockets that NCCL's own transport would not have.
  DescriptorAllowance descriptors_ GRADWIRE_GUARDED_BY(mutex_);
  Clock::time_point next_accept_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::transport
