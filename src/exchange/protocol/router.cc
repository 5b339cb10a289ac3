#include "exchange/protocol/router.h"

#include <algorithm>
#include <utility>

#include "base/fail.h"
#include "exchange/protocol/roles.h"

namespace gradwire::exchange {

Router::Router(unsigned rank, unsigned world, const MultiplexerOptions& options, BufferPool& pool)
    : rank_(rank), topology_(options.nodes, world), missing_(world), forwarded_(world) {
  for (unsigned p = 0; p < world; ++p) {
    outboxes_.emplace_back(rank, p, options, pool);
    inboxes_.emplace_back(p, options, pool);
  }
}

PostedTurn Router::post(std::uint32_t ticket, const OutgoingTurn& turn) {
  if (turn.messages.size() != topology_.world()) {
    fail(ErrorKind::invalid_argument, "an exchange of {} ranks on a multiplexer of {}",
         turn.messages.size(), topology_.world());
  }
  PostedTurn posted;
  queue_messages(ticket, turn, posted);
  for (const unsigned origin : turn.sources) {
    const unsigned gateway = topology_.counterpart(origin, topology_.node_of(rank_));
    const unsigned peer = turn.reach == Reach::some || gateway == rank_ ? origin : gateway;
    posted.sources.push_back({.peer = peer, .origin = origin});
    Queue& queue = queues_[{ticket, peer, origin}];
    if (++queue.wanted > queue.arrived.size()) ++missing_[peer];
  }
  return posted;
}

void Router::queue_messages(std::uint32_t ticket, const OutgoingTurn& turn, PostedTurn& posted) {
  const auto push = [&](unsigned peer, unsigned to, Hop hop) {
    const Message& message = turn.messages[to];
    if (!message.buffer) return;
    const auto rank = static_cast<std::uint16_t>(hop == Hop::to_rank ? to : 0);
    posted.bytes += outboxes_[peer].push({.ticket = ticket, .hop = hop, .rank = rank}, message);
    posted.sends.push_back({.peer = peer, .segment = outboxes_[peer].queued()});
    if (!topology_.together(rank_, peer)) posted.between_nodes += kEnvelope + message.bytes.size();
  };
  // The receivers of a broadcast share its buffer, and so its envelope.
  const Hop last =
      turn.reach == Reach::broadcast && !topology_.is_flat() ? Hop::to_node : Hop::direct;
  for (unsigned node = 0; node < topology_.count(); ++node) {
    const unsigned gateway = topology_.counterpart(rank_, node);
    const bool relays = turn.reach != Reach::some && gateway != rank_;
    for (const unsigned to : topology_.members(node)) {
      if (!relays) {
        push(to, to, last);
      } else if (to != gateway && turn.reach == Reach::all) {
        push(gateway, to, Hop::to_rank);
      }
    }
    // Its own message comes last, so that a gateway has forwarded the others when it ends the turn.
    if (relays) push(gateway, gateway, last);
  }
}

std::optional<Turn> Router::take(std::uint32_t ticket, PostedTurn& turn) {
  const auto is_missing = [&](const PostedTurn::Source& source) {
    return queues_.at({ticket, source.peer, source.origin}).arrived.empty();
  };
  if (std::ranges::any_of(turn.sources, is_missing)) return std::nullopt;
  Turn messages(topology_.world());
  for (const auto& [peer, origin] : turn.sources) {
    Queue& queue = queues_.at({ticket, peer, origin});
    Arrival& arrival = queue.arrived.front();
    messages[origin] = std::move(arrival.message);
    turn.sends.insert(turn.sends.end(), arrival.forwarded.begin(), arrival.forwarded.end());
    queue.arrived.pop_front();
    --queue.wanted;
  }
  return messages;
}

bool Router::is_sent(const PostedTurn& turn) const {
  return std::ranges::all_of(turn.sends, [&](const PostedTurn::Send& send) {
    return outboxes_[send.peer].completed() >= send.segment;
  });
}

void Router::forget(std::uint32_t ticket) {
  auto at = queues_.lower_bound({ticket, 0, 0});
  for (; at != queues_.end() && std::get<0>(at->first) == ticket; at = queues_.erase(at)) {
    const Queue& queue = at->second;
    missing_[std::get<1>(at->first)] -= queue.wanted - std::min(queue.wanted, queue.arrived.size());
  }
}

bool Router::flush_idle() {
  bool flushed = false;
  for (Outbox& outbox : outboxes_) flushed |= outbox.flush_if_idle();
  return flushed;
}

std::optional<Segment> Router::next_send() {
  for (Outbox& outbox : outboxes_)
    if (std::optional<Segment> segment = outbox.next()) return segment;
  return std::nullopt;
}

void Router::sent(unsigned peer) { outboxes_[checked(peer)].sent(); }

Segment Router::post_receive(unsigned peer, std::optional<std::size_t> bytes) {
  return inboxes_[checked(peer)].post(bytes);
}

void Router::received(unsigned peer) {
  for (const Record& record : inboxes_[checked(peer)].received()) sort(peer, record);
}

void Router::deliver(Segment segment) {
  const unsigned peer = checked(segment.peer);
  inboxes_[peer].adopt(std::move(segment));
  received(peer);
}

bool Router::expects(unsigned peer) const { return missing_[checked(peer)] > 0; }

std::vector<unsigned> Router::expected() const {
  std::vector<unsigned> peers;
  for (unsigned p = 0; p < topology_.world(); ++p)
    if (missing_[p] > 0) peers.push_back(p);
  return peers;
}

unsigned Router::checked(unsigned peer) const {
  check_rank(peer, topology_.world());
  return peer;
}

void Router::sort(unsigned peer, const Record& record) {
  const Envelope& envelope = record.envelope;
  check_route(peer, envelope);
  if (envelope.hop == Hop::to_rank) {
    forward(peer, envelope.rank, record);
    return;
  }
  if (envelope.hop == Hop::to_node && !topology_.together(rank_, peer)) {
    for (const unsigned to : topology_.members(topology_.node_of(rank_)))
      if (to != rank_) forward(peer, to, record);
  }
  const unsigned origin = envelope.hop == Hop::forwarded ? envelope.rank : peer;
  Queue& queue = queues_[{envelope.ticket, peer, origin}];
  if (queue.arrived.size() < queue.wanted) --missing_[peer];
  queue.arrived.push_back(
      {.message = record.message, .forwarded = std::exchange(forwarded_[peer], {})});
}

void Router::check_route(unsigned peer, const Envelope& envelope) const {
  const unsigned node = topology_.node_of(rank_);
  const unsigned other = envelope.rank;
  const bool serves_peer = topology_.counterpart(peer, node) == rank_;
  bool is_valid = other < topology_.world();
  if (envelope.hop == Hop::to_node) {
    is_valid = !topology_.is_flat() && (serves_peer || topology_.together(rank_, peer));
  } else if (envelope.hop == Hop::to_rank) {
    is_valid = is_valid && serves_peer && other != rank_ && topology_.together(rank_, other);
  } else if (envelope.hop == Hop::forwarded) {
    is_valid = is_valid && other != peer && topology_.counterpart(other, node) == peer;
  }
  if (!is_valid) {
    fail_from(peer, ErrorKind::transport,
              "a message took an unknown route; the ranks disagree on their nodes");
  }
}

void Router::forward(unsigned origin, unsigned to, const Record& record) {
  const Envelope envelope{
      .ticket = record.envelope.ticket,
      .hop = Hop::forwarded,
      .rank = static_cast<std::uint16_t>(origin),
  };
  outboxes_[to].push(envelope, record.message);
  forwarded_[origin].push_back({.peer = to, .segment = outboxes_[to].queued()});
}

}  // namespace gradwire::exchange
