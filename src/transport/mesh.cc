#include "transport/mesh.h"

#include <pthread.h>
#include <sched.h>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

/// Connections check their peers and the listener drops silent strangers at this interval.
constexpr std::chrono::milliseconds kRoundInterval{500};
/// The other connections wait meanwhile, so one gets at most this many steps in a row.
constexpr int kMaxSteps = 16;

/// Marks the `sender_id` of a socket that the receiver has dialed.
constexpr std::uint32_t kReversed = 1U << 31U;

/// Each peer takes a socket per channel and direction, one per channel for reverse dialing, and one
/// in the Gloo group that accompanies a mesh. The rest is for listeners, pollers and probes.
std::size_t descriptors_for(std::size_t world) { return (3 * Mesh::kChannels + 1) * world + 16; }

/// On a busy core the thread then waits for its turn and finds many packets, instead of
/// interrupting the coder or the training script for each.
void stop_preempting() {
#ifdef __linux__
  const sched_param parameters{};
  if (::sched_getscheduler(0) == SCHED_OTHER) ::sched_setscheduler(0, SCHED_BATCH, &parameters);
#endif
}

void run_steps(Connection& connection) {
  for (int i = 0; i < kMaxSteps && connection.step(); ++i) {
  }
}

}  // namespace

Mesh::Mesh(unsigned rank, unsigned world, const Endpoint& local, Options options,
           Allocator allocate)
    : rank_(rank),
      world_(world),
      descriptors_(descriptors_for(world)),
      context_(std::make_shared<Context>(std::move(options))),
      allocate_(std::move(allocate)),
      listener_(std::make_unique<Listener>(local, context_->options())),
      local_(listener_->endpoint()) {
  thread_ = start_thread([this] { serve(); });
}

void Mesh::set_peers(std::vector<Peer> peers) {
  if (peers.size() != world_)
    fail(ErrorKind::invalid_argument, "{} addresses given for {} ranks", peers.size(), world_);
  const std::scoped_lock lock(mutex_);
  peers_ = std::move(peers);
  std::size_t further_sockets = 0;
  for (const Peer& peer : peers_) further_sockets += 2 * std::size_t{peer.max_sockets - 1};
  descriptors_.resize(descriptors_for(world_) + further_sockets);
}

void Mesh::reverse(unsigned from, unsigned to) {
  const std::scoped_lock lock(mutex_);
  if (std::max(from, to) >= peers_.size())
    fail(ErrorKind::invalid_argument, "there is no address of rank {}", std::max(from, to));
  for (unsigned channel = 0; channel < kChannels && !failure_; ++channel) {
    if (from == rank_) reverse_sockets(key(channel, to));
    if (to != rank_) continue;
    Options options = context_->options();
    options.sender_id = kReversed | key(channel, rank_);
    reverse_dialers_.try_emplace(key(channel, from), endpoint_of(from), std::move(options));
  }
  poller_.wake();
}

Endpoint Mesh::endpoint_of(unsigned peer) const {
  Endpoint endpoint{.address = peers_[peer].address, .secret = local_.secret};
  endpoint.address.scope = local_.address.scope;
  return endpoint;
}

const std::shared_ptr<ReverseSockets>& Mesh::reverse_sockets(unsigned key) {
  return reverse_sockets_.try_emplace(key, std::make_shared<ReverseSockets>()).first->second;
}

// --- on the caller's thread ----------------------------------------------------------------------

std::shared_ptr<Sender> Mesh::sender(unsigned channel, unsigned peer) {
  const std::scoped_lock lock(mutex_);
  if (const auto found = senders_.find(key(channel, peer)); found != senders_.end())
    return found->second;
  if (channel >= kChannels || peer >= peers_.size())
    fail(ErrorKind::invalid_argument, "channel {} has no address of rank {}", channel, peer);
  Options options = context_->options();
  options.min_sockets = peers_[peer].min_sockets;
  options.max_sockets = peers_[peer].max_sockets;
  // A stated number of sockets opens at once, except on the channel for control messages.
  if (channel == 0 && options.min_sockets > 1) options.min_striped_bytes = 0;
  options.sender_id = key(channel, rank_);
  if (reverse_sockets_.contains(key(channel, peer)))
    options.reverse_sockets = reverse_sockets(key(channel, peer));
  auto made =
      std::make_shared<Sender>(std::make_shared<Context>(std::move(options)), endpoint_of(peer));
  if (failure_) {
    made->abort(*failure_);
    return made;
  }
  new_connections_.push_back({.connection = made, .channel = channel});
  poller_.wake();
  return senders_[key(channel, peer)] = made;
}

std::shared_ptr<AllocatingReceiver> Mesh::receiver(unsigned channel, unsigned peer) {
  const std::scoped_lock lock(mutex_);
  const auto found = receivers_.find(key(channel, peer));
  return found == receivers_.end() ? nullptr : found->second;
}

std::shared_ptr<const Completion> Mesh::send(unsigned channel, unsigned peer, ByteSpan message,
                                             std::shared_ptr<void> owner, bool writes_now) {
  const std::shared_ptr<Sender> to = sender(channel, peer);
  auto completion = to->send(message, {.owner = std::move(owner)});
  if (writes_now) {
    while (to->step()) {
    }
  }
  if (!to->is_idle()) poller_.wake();
  return completion;
}

void Mesh::announce_traffic() {
#ifdef __linux__
  if (has_traffic_.exchange(true)) return;
  const std::scoped_lock lock(mutex_);
  if (!failure_) ::pthread_setname_np(thread_.native_handle(), "gradwire-attach");
#endif
}

std::optional<Arrival> Mesh::take(unsigned channel, unsigned peer) {
  const std::shared_ptr<AllocatingReceiver> from = receiver(channel, peer);
  return from ? from->take() : std::nullopt;
}

std::optional<Error> Mesh::send_failure(unsigned channel, unsigned peer) {
  return sender(channel, peer)->failure();
}

std::optional<Error> Mesh::receive_failure(unsigned channel, unsigned peer) {
  if (const std::shared_ptr<AllocatingReceiver> from = receiver(channel, peer))
    return from->failure();
  // A peer that has not connected yet is alive as long as it keeps this rank's connection open.
  std::optional<Error> failure = send_failure(channel, peer);
  {
    // A socket that this rank is dialing for the peer may hold its last messages.
    const std::scoped_lock lock(mutex_);
    const auto dialer = reverse_dialers_.find(key(channel, peer));
    if (dialer != reverse_dialers_.end()) failure = dialer->second.failure();
  }
  if (const std::shared_ptr<AllocatingReceiver> from = receiver(channel, peer))
    return from->failure();
  const std::scoped_lock lock(mutex_);
  return accept_failure_ ? accept_failure_ : failure;
}

std::uint64_t Mesh::events(unsigned channel) {
  const std::scoped_lock lock(mutex_);
  return events_.at(channel);
}

void Mesh::await_event(unsigned channel, std::uint64_t seen, Clock::time_point deadline) {
  std::unique_lock lock(mutex_);
  has_event_.at(channel).wait_until(lock, deadline, [&] { return events_.at(channel) != seen; });
}

void Mesh::notify(unsigned channel) {
  {
    const std::scoped_lock lock(mutex_);
    ++events_.at(channel);
  }
  has_event_.at(channel).notify_all();
}

void Mesh::close() {
  std::call_once(closing_, [&] {
    set_failure(failure_, Error(ErrorKind::transport, "this rank has closed its connections"));
    poller_.wake();
    thread_.join();
  });
}

void Mesh::set_failure(std::optional<Error>& field, std::optional<Error> error) {
  {
    const std::scoped_lock lock(mutex_);
    field = std::move(error);
  }
  for (unsigned channel = 0; channel < kChannels; ++channel) notify(channel);
}

// --- on the mesh's thread ------------------------------------------------------------------------

void Mesh::serve() noexcept {
  stop_preempting();
  std::vector<Served> served;
  Error cause(ErrorKind::transport, "this rank has closed its connections");
  try {
    while (serve_once(served)) {
    }
  } catch (const std::exception& error) {
    cause = Error(ErrorKind::limit, error.what());
  }
  listener_.reset();
  {
    const std::scoped_lock lock(mutex_);
    failure_ = cause;
    for (const auto& [key, each] : senders_) each->abort(cause);
    for (const auto& [key, each] : receivers_) each->abort(cause);
    senders_.clear();
    receivers_.clear();
    reverse_sockets_.clear();
    reverse_dialers_.clear();
    descriptors_.resize(0);
    new_connections_.clear();
  }
  for (unsigned channel = 0; channel < kChannels; ++channel) notify(channel);
}

bool Mesh::serve_once(std::vector<Served>& served) {
  {
    const std::scoped_lock lock(mutex_);
    if (failure_) return false;
    served.insert(served.end(), new_connections_.begin(), new_connections_.end());
    new_connections_.clear();
    poller_.clear();
    for (const auto& [key, dialer] : reverse_dialers_) dialer.watch(poller_);
  }
  poller_.wake_by(next_round_);
  const std::size_t listener_begin = poller_.position();
  if (can_accept_) listener_->watch(poller_);
  const std::size_t listener_end = poller_.position();
  std::vector<bool> has_work(served.size());
  for (std::size_t i = 0; i < served.size(); ++i) {
    served[i].watched_begin = poller_.position();
    has_work[i] = served[i].connection->watch(poller_);
    served[i].watched_end = poller_.position();
    if (has_work[i]) poller_.wake_by({});
  }
  poller_.wait();

  const bool is_round = Clock::now() >= next_round_;
  if (is_round) next_round_ = Clock::now() + kRoundInterval;
  if (is_round || poller_.is_ready(listener_begin, listener_end)) accept();
  dial_for_senders();
  std::array<bool, kChannels> has_event{};
  for (std::size_t i = 0; i < served.size(); ++i) {
    Served& each = served[i];
    if (!is_round && !has_work[i] && !poller_.is_ready(each.watched_begin, each.watched_end))
      continue;
    run_steps(*each.connection);
    const std::uint64_t events = each.connection->events();
    has_event.at(each.channel) |= std::exchange(each.events, events) != events;
  }
  for (unsigned channel = 0; channel < kChannels; ++channel)
    if (has_event.at(channel)) notify(channel);
  return true;
}

void Mesh::accept() {
  std::optional<GreetedSocket> greeted;
  try {
    greeted = listener_->poll();
  } catch (const Error& error) {
    // A peer of another version reports that itself. Otherwise the process lacks descriptors.
    if (error.kind() != ErrorKind::io) return;
    can_accept_ = false;
    set_failure(accept_failure_, error);
    return;
  }
  if (!std::exchange(can_accept_, true)) set_failure(accept_failure_, std::nullopt);
  if (!greeted) return;
  const unsigned key = greeted->sender_id & ~kReversed;
  if (key >= kChannels * world_) return;
  const std::scoped_lock lock(mutex_);
  if (key == greeted->sender_id) {
    add_to_receiver(key, std::move(*greeted));
  } else {
    reverse_sockets(key)->add(std::move(*greeted));
  }
}

void Mesh::dial_for_senders() {
  const std::scoped_lock lock(mutex_);
  for (auto& [key, dialer] : reverse_dialers_) {
    if (dialer.failure()) continue;
    while (std::optional<GreetedSocket> greeted = dialer.poll())
      add_to_receiver(key, std::move(*greeted));
    if (!dialer.failure()) continue;
    ++events_.at(key / world_);
    has_event_.at(key / world_).notify_all();
  }
}

void Mesh::add_to_receiver(unsigned key, GreetedSocket greeted) {
  std::shared_ptr<AllocatingReceiver>& from = receivers_[key];
  if (!from) {
    from = std::make_shared<AllocatingReceiver>(context_, local_.secret, allocate_);
    new_connections_.push_back({.connection = from, .channel = key / world_});
  }
  from->add_socket(std::move(greeted));
}

}  // namespace gradwire::transport
