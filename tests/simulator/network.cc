#include "network.h"

#include <algorithm>
#include <cerrno>

#include "base/hash.h"
#include "transport/wire.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// A greeting names the kind of its socket here: docs/spec/transport-protocol.md, section 2.
constexpr std::size_t kSocketKindAt = 108;

}  // namespace

Network::Socket& Network::at(int descriptor) {
  take_acknowledgments();
  return sockets_.at(descriptor - kFirstDescriptor);
}

void Network::take_acknowledgments() {
  while (!acknowledgments_.empty() && acknowledgments_.begin()->first <= scheduler_->now()) {
    const auto entry = acknowledgments_.extract(acknowledgments_.begin());
    const auto& [socket, end, stamp] = entry.mapped();
    socket->acknowledged = end;
    socket->congestion.acknowledge(stamp, end, entry.key());
    transmit(*socket, entry.key());
  }
}

int Network::open() {
  Socket& socket = sockets_.emplace_back();
  socket.process = scheduler_->current()->process;
  socket.congestion = Congestion(settings_.path);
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
    socket.connect_time = scheduler_->now() + settings_.path.round_trip;
    announce(socket.process, socket.connect_time);
    if (Socket& listener = at(port); !listener.is_closed && !socket.is_closed) {
      listener.backlog.push_back(open());
      socket.peer = &sockets_.back();
      socket.peer->peer = &socket;
      socket.peer->process = listener.process;
      socket.peer->connect_time = socket.connect_time + delay();
      announce(listener.process, socket.peer->connect_time);
    }
  }
  if (scheduler_->now() < socket.connect_time) return -EINPROGRESS;
  return socket.peer == nullptr ? -ECONNREFUSED : 0;
}

int Network::accept(int descriptor) {
  if (!is_readable(descriptor)) return -EAGAIN;
  std::deque<int>& backlog = at(descriptor).backlog;
  const int accepted = backlog.front();
  backlog.pop_front();
  ++changes_;
  return accepted;
}

std::size_t Network::arrived(const Socket& socket, Time time) {
  const auto later = std::ranges::upper_bound(socket.packets, time, {}, &Packet::arrival);
  return later == socket.packets.begin() ? 0 : std::prev(later)->end;
}

std::size_t Network::free_space(const Socket& socket) const {
  const std::size_t unsent = socket.written - socket.transmitted;
  const std::size_t limit = socket.unsent_limit == 0 ? SIZE_MAX : socket.unsent_limit;
  return std::min(settings_.send_buffer - unacknowledged(socket), limit - std::min(limit, unsent));
}

std::ptrdiff_t Network::write(int descriptor, std::span<const ByteSpan> parts) {
  Socket& socket = at(descriptor);
  if (is_reset(socket)) return -ECONNRESET;
  if (socket.is_closed) return -EPIPE;
  std::size_t space = free_space(socket);
  if (space == 0) return -EAGAIN;
  if (socket.written > 0 && seed_->one_in(settings_.partial_interval))
    space = std::min(space, seed_->between(1, 1e5));
  const auto unread = static_cast<std::ptrdiff_t>(socket.written - socket.consumed);
  if (std::ssize(socket.bytes) > 4 * unread)
    socket.bytes.erase(socket.bytes.begin(), socket.bytes.end() - unread);
  const std::size_t before = socket.bytes.size();
  for (ByteSpan part : parts) {
    part = part.first(std::min(part.size(), space));
    socket.bytes.insert(socket.bytes.end(), part.begin(), part.end());
    space -= part.size();
    seed_->trace(hash64(part.first(std::min<std::size_t>(part.size(), 64))));
  }
  const std::size_t count = socket.bytes.size() - before;
  if (socket.written == 0 && count > kSocketKindAt)
    socket.is_control = socket.bytes[kSocketKindAt] == transport::kIsControlSocket;
  append(socket, count);
  return static_cast<std::ptrdiff_t>(count);
}

std::size_t Network::write_blank(int descriptor, std::size_t bytes) {
  Socket& socket = at(descriptor);
  const std::size_t count = std::min(bytes, free_space(socket));
  if (count > 0) append(socket, count);
  return count;
}

void Network::append(Socket& socket, std::size_t bytes) {
  const Time now = scheduler_->now();
  if (socket.written == socket.transmitted) socket.congestion.resume(socket.transmitted, now);
  socket.written += bytes;
  seed_->trace(now.count() + socket.written);
  ++changes_;
  transmit(socket, now);
  if (socket.peer->is_closed) reset(socket);
}

void Network::transmit(Socket& socket, Time now) {
  if (socket.reset_time != kNever) return;
  const std::size_t window_end =
      std::min(socket.consumed, socket.acknowledged) + settings_.receive_buffer;
  const std::size_t end = std::min({
      socket.written,
      window_end,
      socket.acknowledged + socket.congestion.window(),
  });
  Time arrival = socket.packets.empty() ? now : socket.packets.back().arrival;
  while (socket.transmitted < end) {
    const std::size_t bytes = std::min(end - socket.transmitted, packet_bytes(settings_.path));
    socket.transmitted += bytes;
    Time& departure = link_busy_until_.at(socket.process);
    departure = std::max(departure, now) + transfer_time(settings_.path, bytes);
    // A lost packet holds up its own socket, so the others overtake it.
    const bool is_lost = seed_->one_in(settings_.loss_interval);
    arrival =
        std::max(arrival, departure + delay() + (is_lost ? seed_->between(100us, 400ms) : 0ns));
    socket.packets.push_back({.end = socket.transmitted, .arrival = arrival});
    // The acknowledgment queues behind what the peer is sending.
    const Time queued = std::max(link_busy_until_.at(socket.peer->process) - now, 0ns);
    socket.last_acknowledgment = std::max(socket.last_acknowledgment, arrival + queued + delay());
    const Acknowledgment acknowledgment{
        .socket = &socket,
        .end = socket.transmitted,
        .stamp = socket.congestion.send(socket.transmitted, now),
    };
    acknowledgments_.emplace(socket.last_acknowledgment, acknowledgment);
    announce(socket.peer->process, arrival);
    announce(socket.process, socket.last_acknowledgment);
    // The peer learns of the packets that this acknowledgment releases only if it looks again.
    scheduler_->notify(&announced_.at(socket.peer->process), socket.last_acknowledgment);
  }
  using enum BusyTimer::State;
  const auto if_busy = end == window_end && end < socket.written ? behind_closed_window : busy;
  socket.timer.enter(unacknowledged(socket) > 0 ? if_busy : idle, now);
  if (socket.is_closed && socket.end_time == kNever && socket.transmitted == socket.written) {
    socket.end_time = std::max(arrival, now + delay());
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
  if (seed_->one_in(settings_.partial_interval)) left = std::min(left, seed_->between(1, 1e5));
  const std::size_t before = source.consumed;
  for (const std::span part : parts) {
    const std::size_t count = std::min(part.size(), left);
    const std::size_t at = source.bytes.size() - (source.written - source.consumed);
    std::copy_n(source.bytes.data() + at, count, part.data());
    source.consumed += count;
    left -= count;
  }
  ++changes_;
  transmit(source, scheduler_->now());
  return static_cast<std::ptrdiff_t>(source.consumed - before);
}

std::size_t Network::read_blank(int descriptor, std::size_t bytes) {
  Socket& source = *at(descriptor).peer;
  const std::size_t count = std::min(bytes, arrived(source, scheduler_->now()) - source.consumed);
  source.consumed += count;
  if (count > 0) ++changes_;
  transmit(source, scheduler_->now());
  return count;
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
  if (socket.peer->consumed < socket.peer->written) reset(*socket.peer);
  ++changes_;
  transmit(socket, scheduler_->now());
}

void Network::reset(Socket& socket) {
  const Time time = scheduler_->now() + delay();
  for (Socket* const end : {&socket, socket.peer}) {
    end->reset_time = std::min(end->reset_time, time);
    announce(end->process, time);
  }
}

bool Network::is_readable(int descriptor) {
  const Socket& socket = at(descriptor);
  const Time now = scheduler_->now();
  if (socket.peer == nullptr)  // This is a listener.
    return !socket.backlog.empty() && at(socket.backlog.front()).connect_time <= now;
  return socket.is_closed || is_reset(socket) || socket.peer->end_time <= now ||
         arrived(*socket.peer, now) > socket.peer->consumed;
}

// Linux reports a socket as writable only while a third of its buffer is free.
bool Network::is_writable(int descriptor) {
  const Socket& socket = at(descriptor);
  return socket.is_closed || is_reset(socket) ||
         (free_space(socket) > 0 && 3 * unacknowledged(socket) <= 2 * settings_.send_buffer);
}

int Network::error(int descriptor) { return is_reset(at(descriptor)) ? ECONNRESET : 0; }

void Network::limit_unsent(int descriptor, std::size_t bytes) {
  if (std::exchange(at(descriptor).unsent_limit, bytes) > 0 && bytes == 0)
    seed_->reach("limit on unsent bytes lifted");
}

transport::TcpState Network::state(int descriptor) {
  const Socket& socket = at(descriptor);
  transport::TcpState state = socket.congestion.state();
  state.unsent_bytes = socket.written - socket.transmitted;
  state.unacknowledged_bytes = unacknowledged(socket);
  return state;
}

void Network::change_path(const Path& path) {
  take_acknowledgments();
  settings_.path = path;
  for (Socket& socket : sockets_) socket.congestion.change_path(path);
}

void Network::kill(int process) {
  take_acknowledgments();
  is_dead_.at(process) = true;
  for (Socket& socket : sockets_)
    if (socket.process == process) close(socket);
}

bool Network::reset_one(int port, bool is_control) {
  Socket* chosen = nullptr;
  std::size_t count = 0;
  for (Socket& socket : sockets_) {
    if (socket.port != port || socket.written <= kSocketKindAt) continue;
    if (socket.is_control == is_control && socket.reset_time == kNever && seed_->one_in(++count))
      chosen = &socket;
  }
  if (chosen != nullptr) reset(*chosen);
  return chosen != nullptr;
}

std::vector<std::size_t> Network::unread_bytes(int port) const {
  std::vector<std::size_t> counts;
  for (const Socket& socket : sockets_) {
    if (socket.port == port && !socket.is_listening && !socket.is_control)
      counts.push_back(socket.written - socket.consumed);
  }
  return counts;
}

void Network::announce(int process, Time time) {
  announced_.at(process).push(time);
  scheduler_->notify(&announced_.at(process), time);
}

// Acknowledgments release further packets, also for a sender that sleeps or has exited.
void Network::await_change(Time deadline) {
  auto& times = announced_.at(scheduler_->current()->process);
  take_acknowledgments();
  while (true) {
    const Time due = times.empty() ? deadline : std::min(deadline, times.top());
    if (due <= scheduler_->now()) break;
    const Time next = acknowledgments_.empty() ? kNever : acknowledgments_.begin()->first;
    scheduler_->wait(&times, std::min(due, next));
    take_acknowledgments();
  }
  while (!times.empty() && times.top() <= scheduler_->now()) times.pop();
}

}  // namespace gradwire::simulator
