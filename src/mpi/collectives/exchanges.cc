#include "mpi/collectives/exchanges.h"

#include <algorithm>

#include "exchange/protocol/stats.h"

namespace gradwire::mpi {
namespace {

void add_stats(ExchangeStats& total, const ExchangeStats& stats) {
  exchange::add(total.to_owners, stats.to_owners);
  exchange::add(total.from_owners, stats.from_owners);
  exchange::add(total.inside_nodes, stats.inside_nodes);
  exchange::add(total.lossy, stats.lossy);
  total.between_nodes += stats.between_nodes;
  total.groups.resize(std::max(total.groups.size(), stats.groups.size()));
  for (std::size_t k = 0; k < stats.groups.size(); ++k) {
    total.groups[k].original += stats.groups[k].original;
    total.groups[k].payload += stats.groups[k].payload;
  }
  total.encode_s += stats.encode_s;
  total.decode_s += stats.decode_s;
}

}  // namespace

Multiplexer& Exchanges::multiplexer() {
  if (multiplexer_) return *multiplexer_;
  // MPI tells a message's length before it is received, so the multiplexer need neither split nor
  // pack messages.
  MultiplexerOptions options{.segment_bytes = kLargestSegment, .coalesce = false};
  for (unsigned rank = 0; forwards_ && rank < communicator_->world(); ++rank)
    options.nodes.push_back(communicator_->topology().node_of(rank));
  return multiplexer_.emplace(communicator_->rank(), communicator_->world(), options);
}

std::uint32_t Exchanges::start(Exchange& exchange) {
  const std::uint32_t ticket = multiplexer().start(exchange);
  running_.emplace(ticket, &exchange);
  ++started_;
  return ticket;
}

void Exchanges::receive(const Arrived& arrived) {
  streams_->receive(multiplexer().post_receive(arrived.peer, arrived.bytes), arrived);
}

bool Exchanges::progress(ExchangeStats& stats) {
  if (running_.empty()) return false;
  Multiplexer& all = multiplexer();
  for (unsigned peer = 0; peer < communicator_->world(); ++peer) {
    while (streams_->take_sent(peer)) all.sent(peer);
    while (streams_->take_received(peer)) all.received(peer);
  }
  bool moved = all.progress();
  for (const auto& [ticket, exchange] : running_)
    if (const std::optional<Error>& error = exchange->error()) throw Error(*error);
  while (std::optional<Segment> segment = all.next_send()) streams_->send(std::move(*segment));
  for (; const std::optional<std::uint32_t> ticket = all.next_finished(); moved = true)
    add_stats(stats, running_.extract(*ticket).mapped()->stats());
  return moved;
}

void Exchanges::reset() noexcept {
  multiplexer_.reset();
  running_.clear();
  turns_ = started_ = 0;
}

}  // namespace gradwire::mpi
