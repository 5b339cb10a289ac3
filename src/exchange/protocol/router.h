// Carries the messages of turns over a rank's connections. In a turn among all ranks, what a rank
// has for another node goes to its counterpart there, which forwards it unopened. So a broadcast
// crosses once per node, and a rank talks only to its own node and to one rank of each other.
#pragma once

#include <map>
#include <tuple>

#include "exchange/protocol/connection.h"
#include "exchange/protocol/topology.h"

namespace gradwire::exchange {

/// What a turn waits for, once its messages are queued.
struct PostedTurn {
  struct Send {
    unsigned peer = 0;
    std::uint64_t segment = 0;  ///< Outbox::queued()
  };
  struct Source {
    unsigned peer = 0;    ///< whose connection the message comes over
    unsigned origin = 0;  ///< who wrote it
  };

  std::vector<Send> sends;
  std::vector<Source> sources;
  std::size_t bytes = 0;  ///< that count against the window
  std::uint64_t between_nodes = 0;
};

class Router {
 public:
  Router(unsigned rank, unsigned world, const MultiplexerOptions& options, BufferPool& pool);

  PostedTurn post(std::uint32_t ticket, const OutgoingTurn& turn);
  /// The messages of a ticket's oldest turn, if all have come. What this rank has forwarded along
  /// with them joins the turn's sends.
  std::optional<Turn> take(std::uint32_t ticket, PostedTurn& turn);
  bool is_sent(const PostedTurn& turn) const;
  /// Stops waiting for a ticket's messages.
  void forget(std::uint32_t ticket);
  /// See Outbox::flush_if_idle.
  bool flush_idle();

  // As in Multiplexer.
  std::optional<Segment> next_send();
  void sent(unsigned peer);
  Segment post_receive(unsigned peer, std::optional<std::size_t> bytes);
  void received(unsigned peer);
  void deliver(Segment segment);
  bool expects(unsigned peer) const;
  std::vector<unsigned> expected() const;

 private:
  struct Arrival {
    Message message;
    std::vector<PostedTurn::Send> forwarded;
  };
  struct Queue {
    std::deque<Arrival> arrived;
    std::size_t wanted = 0;  ///< by posted turns, whether they have arrived or not
  };
  using QueueKey = std::tuple<std::uint32_t, unsigned, unsigned>;  ///< ticket, peer, origin

  unsigned checked(unsigned peer) const;
  void queue_messages(std::uint32_t ticket, const OutgoingTurn& turn, PostedTurn& posted);
  void sort(unsigned peer, const Record& record);
  void check_route(unsigned peer, const Envelope& envelope) const;
  void forward(unsigned origin, unsigned to, const Record& record);

  unsigned rank_;
  Topology topology_;
  std::vector<Outbox> outboxes_;
  std::vector<Inbox> inboxes_;
  std::map<QueueKey, Queue> queues_;
  std::vector<std::size_t> missing_;  ///< by peer: wanted messages that have not arrived
  /// By origin: forwards of its current turn, which ends with the message for this rank.
  std::vector<std::vector<PostedTurn::Send>> forwarded_;
};

}  // namespace gradwire::exchange
