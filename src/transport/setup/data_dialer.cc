#include "transport/setup/data_dialer.h"

#include "gradwire/error.h"

namespace gradwire::transport {

DataDialer::DataDialer(const Endpoint& endpoint, Options options, bool announces_control_socket)
    : endpoint_(endpoint), options_(std::move(options)) {
  if (announces_control_socket) options_.sender_id = kAnnouncesControlSocket;
  dialers_.emplace_back(endpoint_, options_);
}

std::optional<GreetedSocket> DataDialer::poll_first() {
  std::optional<GreetedSocket> greeted = dialers_.front().poll();
  if (greeted) dialers_.clear();
  return greeted;
}

std::vector<Socket> DataDialer::poll_further(SocketCount& count, std::size_t open,
                                             const Socket& other, SocketPurpose purpose) {
  std::vector<Socket> opened;
  if (dialers_.empty() && open >= count.decision().count) return opened;
  if (dialers_.empty() && are_descriptors_scarce(purpose, other.free_descriptors()))
    count.limit_to(static_cast<unsigned>(open), SocketReason::few_descriptors);
  while (open + dialers_.size() < count.decision().count)
    dialers_.emplace_back(endpoint_, options_);
  // No attempt is abandoned: the receiver may have accepted it, and would take its end for a fault.
  for (auto dialer = dialers_.begin(); dialer != dialers_.end();) {
    try {
      std::optional<GreetedSocket> greeted = dialer->poll();
      if (greeted) opened.push_back(std::move(greeted->socket));
      dialer = greeted ? dialers_.erase(dialer) : dialer + 1;
    } catch (const Error&) {
      // If the peer is gone, the open sockets will report that.
      dialer = dialers_.erase(dialer);
      count.limit_to(static_cast<unsigned>(open + opened.size() + dialers_.size()),
                     SocketReason::refused);
    }
  }
  return opened;
}

bool DataDialer::watch(Poller& poller) const {
  bool has_work = false;
  for (const Dialer& dialer : dialers_) has_work |= dialer.watch(poller);
  return has_work;
}

}  // namespace gradwire::transport
