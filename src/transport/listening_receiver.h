// A receiver that listens for its sender, and puts messages into the buffers of posted receives.
#pragma once

#include "transport/descriptor_allowance.h"
#include "transport/handshake.h"
#include "transport/receiver.h"

namespace gradwire::transport {

class ListeningReceiver final : public Receiver {
 public:
  /// Listens on a free port of `local`. Throws Error(io) if that is not possible.
  ListeningReceiver(std::shared_ptr<Context> context, const Address& local);
  /// Abandons open receives.
  ~ListeningReceiver() override { pause_workers(); }
  ListeningReceiver(const ListeningReceiver&) = delete;
  ListeningReceiver& operator=(const ListeningReceiver&) = delete;
  ListeningReceiver(ListeningReceiver&&) = delete;
  ListeningReceiver& operator=(ListeningReceiver&&) = delete;

  const Endpoint& endpoint() const noexcept { return endpoint_; }

  /// Advances the set-up and returns whether it is complete. Throws Error if it has failed.
  bool accept();

  /// Queues a receive once accept() has returned true. The message may be smaller than `buffer`,
  /// whose remainder is not touched. The content is verified and complete when the receive is done.
  std::shared_ptr<const Completion> receive(std::span<std::uint8_t> buffer);

 private:
  bool advance(Lock& lock) override;
  bool watch_sockets(Poller& poller) override;
  void shut_down_sockets() noexcept override;
  bool expects_messages() override { return !messages().empty(); }

  void adopt(GreetedSocket greeted);
  void accept_further_sockets();

  std::optional<Listener> listener_;  ///< closed once the sender can add no socket
  Endpoint endpoint_;
  std::size_t max_sockets_ = 0;
  bool expects_control_socket_ = false;
  DescriptorAllowance descriptors_{0};  ///< for the control socket, and the listener that awaits it
  Clock::time_point next_accept_;
};

}  // namespace gradwire::transport
