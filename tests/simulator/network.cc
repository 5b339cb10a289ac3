#include "network.h"

#include <algorithm>
#include <cerrno>

#include "base/hash.h"
#include "transport/wire.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

constexpr std::size_t kMaxPacketBytes = 65536;
/// A greeting names the kind of its socket here: docs/spec/transport-protocol.md, section 2.
constexpr std::size_t kSocketKindAt = 108;

}  // namespace

Network::Network(Seed& seed, Scheduler& scheduler)
    : seed_(&seed),
      scheduler_(&scheduler),
      send_buffer_(seed.between(4e3, 4e6)),
      receive_buffer_(seed.between(4e3, 4e5)),
      partial_interval_(seed.among({0, 0, 20, 3})),
      loss_interval_(seed.among({0, 0, 100, 10})),
      delay_(seed.between(5us, 30ms)),
      bytes_per_s_(static_cast<double>(seed.between(2e6, 1e9))) {}

int Network::open() {
  Socket& socket = sockets_.emplace_back();
  socket.process = scheduler_->current()->process;
  socket.is_closed = is_dead_.at(socket.process);
  return kFirstDescriptor + static_cast<int>(sockets_.size()) - 1;
}

int Network::listen(int descriptor) {
  at(descriptor).is_listening = true;
  return at(descriptor).port = descriptor;
}

int Network::connect(int descriptor, int port) {
  Socket& socket = at(descriptor);
  if (socket.connect_time == kNever) {
    socket.port = port;
    socket.connect_time = scheduler_->now() + round_trip();
    announce(socket.process, socket.connect_time);
    if (Socket& listener = at(port); !listener.is_closed && !socket.is_closed) {
      listener.backlog.push_back(open());
      socket.peer = &sockets_.back();
      socket.peer->peer = &socket;
      socket.peer->process = listener.process;
      socket.peer->connect_time = socket.connect_time + delay_;
      announce(listener.process, socket.peer->connect_time);
    }
  }
  if (scheduler_->now() < socket.connect_time) return -EINPROGRESS;
  return socket.peer == nullptr ? -ECONNREFUSED : 0;
}

int Network::accept(int descriptor) {
  std::deque<int>& backlog = at(descriptor).backlog;
  if (backlog.empty() || at(backlog.front()).connect_time > scheduler_->now()) return -EAGAIN;
  const int accepted = backlog.front();
  backlog.pop_front();
  ++changes_;
  return accepted;
}

std::size_t Network::arrived(const Socket& socket, Time time) {
  const auto later = std::ranges::upper_bound(socket.packets, time, {}, &Packet::arrival);
  return later == socket.packets.begin() ? 0 : std::prev(later)->end;
}

std::size_t Network::unacknowledged(const Socket& socket) const {
  return socket.bytes.size() - arrived(socket, scheduler_->now() - delay_);
}

std::size_t Network::free_space(const Socket& socket) const {
  const std::size_t unsent = socket.bytes.size() - socket.transmitted;
  const std::size_t limit = socket.unsent_limit == 0 ? SIZE_MAX : socket.unsent_limit;
  return std::min(send_buffer_ - unacknowledged(socket), limit - std::min(limit, unsent));
}

std::ptrdiff_t Network::write(int descriptor, std::span<const ByteSpan> parts) {
  Socket& socket = at(descriptor);
  if (is_reset(socket)) return -ECONNRESET;
  if (socket.is_closed) return -EPIPE;
  std::size_t space = free_space(socket);
  if (space == 0) return -EAGAIN;
  if (!socket.bytes.empty() && seed_->one_in(partial_interval_))
    space = std::min(space, seed_->between(1, 1e5));
  const std::size_t before = socket.bytes.size();
  for (ByteSpan part : parts) {
    part = part.first(std::min(part.size(), space));
    socket.bytes.insert(socket.bytes.end(), part.begin(), part.end());
    space -= part.size();
    seed_->trace(hash64(part.first(std::min<std::size_t>(part.size(), 64))));
  }
  seed_->trace(scheduler_->now().count() + socket.bytes.size());
  transmit(socket);
  if (socket.peer->is_closed) reset(socket);
  return static_cast<std::ptrdiff_t>(socket.bytes.size() - before);
}

void Network::transmit(Socket& socket) {
  ++changes_;
  if (socket.reset_time != kNever) return;
  const Time now = scheduler_->now();
  const std::size_t end = std::min(socket.bytes.size(), socket.consumed + receive_buffer_);
  Time arrival = socket.packets.empty() ? now : socket.packets.back().arrival;
  while (socket.transmitted < end) {
    const std::size_t bytes = std::min(end - socket.transmitted, kMaxPacketBytes);
    Time& departure = link_busy_until_.at(socket.process);
    departure = std::max(departure, now) +
                Time(std::llround(1e9 * static_cast<double>(bytes) / bytes_per_s_));
    // A lost packet holds up its own socket, so the others overtake it.
    const Time recovery = seed_->one_in(loss_interval_) ? seed_->between(100us, 400ms) : 0ns;
    arrival = std::max(arrival, departure + delay_ + recovery);
    socket.packets.push_back({.end = socket.transmitted += bytes, .arrival = arrival});
    announce(socket.peer->process, arrival);
    announce(socket.process, arrival + delay_);
  }
  if (socket.is_closed && socket.end_time == kNever && socket.transmitted == socket.bytes.size()) {
    socket.end_time = std::max(arrival, now + delay_);
    announce(socket.peer->process, socket.end_time);
  }
}

std::ptrdiff_t Network::read(int descriptor, std::span<const std::span<std::uint8_t>> parts) {
  const Socket& socket = at(descriptor);
  if (socket.is_closed) return 0;
  Socket& source = *socket.peer;
  const Time now = std::min(scheduler_->now(), socket.reset_time);
  std::size_t left = arrived(source, now) - source.consumed;
  if (left == 0 && source.end_time <= now) return 0;
  if (left == 0) return is_reset(socket) ? -ECONNRESET : -EAGAIN;
  if (seed_->one_in(partial_interval_)) left = std::min(left, seed_->between(1, 1e5));
  const std::size_t before = source.consumed;
  for (const std::span part : parts) {
    const std::size_t count = std::min(part.size(), left);
    std::copy_n(source.bytes.data() + source.consumed, count, part.data());
    source.consumed += count;
    left -= count;
  }
  transmit(source);
  return static_cast<std::ptrdiff_t>(source.consumed - before);
}

void Network::close(int descriptor) { close(at(descriptor)); }

void Network::close(Socket& socket) {
  if (std::exchange(socket.is_closed, true)) return;
  for (const int waiting : std::exchange(socket.backlog, {})) {
    at(waiting).is_closed = true;
    reset(*at(waiting).peer);
  }
  if (socket.peer == nullptr) return;
  // Linux resets a closed socket that has or gets bytes, and drops what it has not sent yet.
  if (socket.peer->consumed < socket.peer->bytes.size()) reset(*socket.peer);
  transmit(socket);
}

void Network::reset(Socket& socket) {
  const Time time = scheduler_->now() + delay_;
  for (Socket* const end : {&socket, socket.peer}) {
    end->reset_time = std::min(end->reset_time, time);
    announce(end->process, time);
  }
}

bool Network::is_readable(int descriptor) {
  const Socket& socket = at(descriptor);
  const Time now = scheduler_->now();
  return socket.is_closed || is_reset(socket) || socket.peer->end_time <= now ||
         arrived(*socket.peer, now) > socket.peer->consumed;
}

// Linux reports a socket as writable only while a third of its buffer is free.
bool Network::is_writable(int descriptor) {
  const Socket& socket = at(descriptor);
  return socket.is_closed || is_reset(socket) ||
         (free_space(socket) > 0 && 3 * unacknowledged(socket) <= 2 * send_buffer_);
}

int Network::error(int descriptor) { return is_reset(at(descriptor)) ? ECONNRESET : 0; }

void Network::limit_unsent(int descriptor, std::size_t bytes) {
  if (std::exchange(at(descriptor).unsent_limit, bytes) > 0 && bytes == 0)
    seed_->reach("limit on unsent bytes lifted");
}

transport::TcpState Network::state(int descriptor) {
  const Socket& socket = at(descriptor);
  const double round_trip_s = std::chrono::duration<double>(round_trip()).count();
  return {
      .min_round_trip_s = round_trip_s,
      .round_trip_s = round_trip_s,
      .bytes_per_s = std::min(bytes_per_s_, static_cast<double>(receive_buffer_) / round_trip_s),
      .unsent_bytes = socket.bytes.size() - socket.transmitted,
      .unacknowledged_bytes = unacknowledged(socket),
  };
}

void Network::kill(int process) {
  is_dead_.at(process) = true;
  for (Socket& socket : sockets_)
    if (socket.process == process) close(socket);
}

bool Network::reset_one(int port, bool is_control) {
  Socket* chosen = nullptr;
  std::size_t count = 0;
  for (Socket& socket : sockets_) {
    if (socket.port != port || socket.bytes.size() <= kSocketKindAt) continue;
    const bool is_wanted =
        (socket.bytes[kSocketKindAt] == transport::kIsControlSocket) == is_control;
    if (is_wanted && socket.reset_time == kNever && seed_->one_in(++count)) chosen = &socket;
  }
  if (chosen != nullptr) reset(*chosen);
  return chosen != nullptr;
}

void Network::announce(int process, Time time) {
  announced_.at(process).push(time);
  scheduler_->notify(&announced_.at(process), time);
}

void Network::await_change(Time deadline) {
  auto& times = announced_.at(scheduler_->current()->process);
  scheduler_->wait(&times, times.empty() ? deadline : std::min(deadline, times.top()));
  while (!times.empty() && times.top() <= scheduler_->now()) times.pop();
}

}  // namespace gradwire::simulator
