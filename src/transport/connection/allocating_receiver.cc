#include "transport/connection/allocating_receiver.h"

#include "base/fail.h"

namespace gradwire::transport {

void AllocatingReceiver::add_socket(GreetedSocket greeted) {
  const Lock lock(mutex_);
  set_peer(std::move(greeted.peer));
  add_lane(std::move(greeted.socket));
}

std::optional<Arrival> AllocatingReceiver::take() {
  const Lock lock(mutex_);
  if (arrivals_.empty()) return std::nullopt;
  Arrival arrival = std::move(arrivals_.front());
  arrivals_.pop_front();
  return arrival;
}

// Over several sockets, a message can begin before earlier ones have.
void AllocatingReceiver::on_header(const TransportHeader& header) {
  constexpr std::uint32_t kMaxOpenMessages = 1U << 20U;
  const std::uint32_t position = position_of(header);
  if (position >= kMaxOpenMessages)
    fail(ErrorKind::corrupt, "a piece belongs to message {}, which is not open", header.message);
  while (messages().size() <= position) messages().push_back(std::make_shared<Message>());
  Message& message = *messages()[position];
  if (message.owner) return;
  message.owner = allocate_(header.message_bytes);
  message.buffer = std::span(*message.owner).first(header.message_bytes);
}

void AllocatingReceiver::on_complete(Message& message) {
  arrivals_.push_back({
      .buffer = std::move(message.owner),
      .bytes = message.buffer,
      .time = Clock::now(),
  });
}

}  // namespace gradwire::transport
