// Runs the library's coded and lossy exchanges on a Multiplexer, whose segments are the streams'.
#pragma once

#include <map>

#include "mpi/transport/streams.h"

namespace gradwire::mpi {

class Exchanges {
 public:
  /// The arguments must outlive it.
  Exchanges(Streams& streams, const Communicator& communicator)
      : streams_(&streams), communicator_(&communicator) {}

  /// All ranks must start their exchanges in the same order, which is that of these turns.
  std::uint64_t take_turn() noexcept { return turns_++; }
  bool may_start(std::uint64_t turn) { return turn == started_ && multiplexer().has_room(); }
  /// The exchange must live until it has finished, or until `reset`.
  std::uint32_t start(Exchange& exchange);
  bool is_running(std::uint32_t ticket) const { return running_.contains(ticket); }
  bool expects(unsigned peer) { return multiplexer().expects(peer); }

  /// Starts to receive a data message. The peers' windows limit how many there are.
  void receive(const Arrived& arrived);
  /// Codes and sends a little, and throws an exchange's error before any peer hears of it. It adds
  /// those that finish to `stats`.
  bool progress(ExchangeStats& stats);
  void reset() noexcept;
  /// Call it before any exchange. No rank then forwards messages for others, which gossip's ranks
  /// could not.
  void forbid_forwarding() noexcept { forwards_ = false; }

 private:
  Multiplexer& multiplexer();

  Streams* streams_;
  const Communicator* communicator_;
  std::optional<Multiplexer> multiplexer_;  ///< All calls share it, so its buffers are reused.
  std::map<std::uint32_t, Exchange*> running_;
  std::uint64_t turns_ = 0;
  std::uint64_t started_ = 0;
  bool forwards_ = true;
};

}  // namespace gradwire::mpi
