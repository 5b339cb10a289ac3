#include "transport/listening_receiver.h"

namespace gradwire::transport {
namespace {

constexpr std::chrono::milliseconds kAcceptInterval{1};

}  // namespace

ListeningReceiver::ListeningReceiver(std::shared_ptr<Context> context, const Address& local)
    : Receiver(std::move(context), random_secret()),
      listener_(std::in_place, Endpoint{.address = local, .secret = secret()}, options()),
      endpoint_(listener_->endpoint()) {}

bool ListeningReceiver::accept() {
  const Lock guard = lock();
  if (lane_count() > 0 || !listener_) return true;
  std::optional<GreetedSocket> greeted = listener_->poll();
  if (!greeted) return false;
  set_peer(greeted->peer);
  max_sockets_ = greeted->max_sockets;
  expects_control_socket_ = decoder() != nullptr && greeted->sender_id == kAnnouncesControlSocket;
  if (expects_control_socket_) descriptors_.resize(2);
  adopt(std::move(*greeted));
  return true;
}

std::shared_ptr<const Completion> ListeningReceiver::receive(std::span<std::uint8_t> buffer) {
  const auto message = std::make_shared<Message>();
  message->buffer = buffer;
  const Lock guard = lock();
  messages().push_back(message);
  if (messages().size() == 1) set_has_open_messages(true);
  return {message, &message->completion};
}

bool ListeningReceiver::advance(Lock& lock) {
  if (!expects_messages()) return false;
  accept_further_sockets();
  return Receiver::advance(lock);
}

bool ListeningReceiver::watch_sockets(Poller& poller) {
  if (listener_) listener_->watch(poller);
  return Receiver::watch_sockets(poller);
}

void ListeningReceiver::shut_down_sockets() noexcept {
  listener_.reset();
  Receiver::shut_down_sockets();
}

void ListeningReceiver::adopt(GreetedSocket greeted) {
  const bool is_data = lane_count() == 0 || greeted.sender_id != kIsControlSocket;
  const bool is_scarce = greeted.socket.are_descriptors_scarce(
      is_data && expects_control_socket_ ? Socket::Purpose::control : Socket::Purpose::data);
  if (is_data) {
    add_lane(std::move(greeted.socket));
  } else if (std::exchange(expects_control_socket_, false)) {
    decoder()->attach(std::move(greeted.socket));
  }
  if (is_scarce || (lane_count() >= max_sockets_ && !expects_control_socket_)) listener_.reset();
}

void ListeningReceiver::accept_further_sockets() {
  if (!listener_ || Clock::now() < next_accept_) return;
  try {
    std::optional<GreetedSocket> greeted = listener_->poll();
    if (greeted) adopt(std::move(*greeted));
    if (!greeted) next_accept_ = Clock::now() + kAcceptInterval;
  } catch (const Error&) {
    listener_.reset();  // The sender then continues with the sockets that it has.
  }
}

}  // namespace gradwire::transport
