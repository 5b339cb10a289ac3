#include "transport/connection/listening_receiver.h"

namespace gradwire::transport {
namespace {

constexpr std::chrono::milliseconds kAcceptInterval{1};

}  // namespace

ListeningReceiver::ListeningReceiver(std::shared_ptr<Context> context, const Address& local)
    : Receiver(std::move(context), random_secret()),
      listener_(std::in_place, Endpoint{.address = local, .secret = secret()}, options(),
                history_owner()),
      endpoint_(listener_->endpoint()) {}

ListeningReceiver::~ListeningReceiver() {
  pause_workers();
  const Lock lock(mutex_);
  if (expects_messages()) context().waiting_receivers().add(-1);
}

bool ListeningReceiver::accept() {
  const Lock lock(mutex_);
  if (lane_count() > 0 || !listener_) return true;
  std::optional<GreetedSocket> greeted = listener_->poll();
  if (!greeted) return false;
  set_peer(greeted->peer);
  max_sockets_ = greeted->max_sockets;
  has_history_ = history_owner() != 0 && greeted->sender_id == kAnnouncesControlSocket;
  adopt(std::move(*greeted));
  return true;
}

std::shared_ptr<const Completion> ListeningReceiver::receive(std::span<std::uint8_t> buffer) {
  const auto message = std::make_shared<Message>();
  message->buffer = buffer;
  const Lock lock(mutex_);
  messages().push_back(message);
  if (messages().size() == 1) {
    set_has_open_messages(true);
    context().waiting_receivers().add(1);
  }
  return {message, &message->completion};
}

void ListeningReceiver::serve_idle() {
  const Lock lock(mutex_);
  if (lane_count() == 0 || expects_messages() || has_failed()) return;
  guarded([&]() GRADWIRE_REQUIRES(mutex_) {
    accept_further_sockets();
    tidy_up();
    return true;
  });
}

std::size_t ListeningReceiver::give_way() {
  const Lock lock(mutex_);
  const std::size_t before = descriptors_.size();
  listener_.reset();
  close_control();
  count_descriptors();
  return before - descriptors_.size();
}

// This may be the last receive for a while, and the sender awaits the reply to it.
void ListeningReceiver::on_header(const TransportHeader& header) {
  if (!header.is_dependent || has_control()) return;
  next_accept_ = {};
  accept_further_sockets();
}

void ListeningReceiver::on_complete(Message& /*message*/) {
  if (messages().size() == 1) context().waiting_receivers().add(-1);
}

bool ListeningReceiver::advance(Role role) {
  if (!expects_messages()) return false;
  accept_further_sockets();
  return Receiver::advance(role);
}

void ListeningReceiver::shut_down_sockets() noexcept {
  listener_.reset();
  Receiver::shut_down_sockets();
}

void ListeningReceiver::adopt(GreetedSocket greeted) {
  const bool is_data = lane_count() == 0 || greeted.sender_id != kIsControlSocket;
  const SocketPurpose next =
      has_history_ && lane_count() == 0 ? SocketPurpose::control : SocketPurpose::data;
  const bool is_scarce = are_descriptors_scarce(next, greeted.socket.free_descriptors());
  if (is_data) {
    add_lane(std::move(greeted.socket));
  } else if (has_history_) {
    attach_control(std::move(greeted.socket));
  }
  if (is_scarce || (lane_count() >= max_sockets_ && !has_history_)) listener_.reset();
  count_descriptors();
}

// The place of the control socket is reserved for as long as the listener awaits it.
void ListeningReceiver::count_descriptors() {
  const std::size_t extra_lanes =
      lane_count() - std::min<std::size_t>(lane_count(), options().min_sockets);
  const bool counts_control = has_control() || (listener_ && has_history_);
  descriptors_.resize(extra_lanes + (listener_ ? 1 : 0) + (counts_control ? 1 : 0));
}

void ListeningReceiver::accept_further_sockets() {
  if (!listener_ || Clock::now() < next_accept_) return;
  try {
    while (auto greeted = listener_ ? listener_->poll() : std::nullopt) adopt(std::move(*greeted));
    next_accept_ = Clock::now() + kAcceptInterval;
  } catch (const Error&) {
    listener_.reset();  // The sender then continues with the sockets that it has.
  }
}

}  // namespace gradwire::transport
