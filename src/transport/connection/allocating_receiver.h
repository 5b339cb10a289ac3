// A receiver that is given its sockets, and allocates a buffer for each message that begins.
#pragma once

#include <functional>

#include "transport/connection/receiver.h"
#include "transport/setup/handshake.h"

namespace gradwire::transport {

/// Returns a buffer of at least this size.
using Allocator = std::function<std::shared_ptr<Buffer>(std::size_t)>;

/// A complete message in a buffer from the allocator.
struct Arrival {
  std::shared_ptr<Buffer> buffer;
  std::span<std::uint8_t> bytes;
  Clock::time_point time;
};

class AllocatingReceiver final : public Receiver {
 public:
  AllocatingReceiver(std::shared_ptr<Context> context, const Secret& secret, Allocator allocate)
      : Receiver(std::move(context), secret), allocate_(std::move(allocate)) {}
  ~AllocatingReceiver() override { pause_workers(); }

  void add_socket(GreetedSocket greeted);
  /// Returns the next message once it is complete, also after the connection has failed.
  std::optional<Arrival> take();

 private:
  bool expects_messages() override GRADWIRE_REQUIRES(mutex_) { return true; }
  void on_header(const TransportHeader& header) override GRADWIRE_REQUIRES(mutex_);
  void on_complete(Message& message) override GRADWIRE_REQUIRES(mutex_);

  Allocator allocate_;
  std::deque<Arrival> arrivals_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::transport
