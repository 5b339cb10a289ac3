// Exchange::next() and complete() on top of turns. An all-to-all must know its lengths, so each
// step carries the messages of one turn and, behind them, the envelopes of later turns.
#pragma once

#include <deque>

#include "exchange/protocol/messages.h"

namespace gradwire::exchange {

class Flows;

class CollectiveSteps {
 public:
  std::optional<ExchangeStep> next(Flows& flows);
  void complete(Flows& flows, std::uint64_t id, ByteSpan received);

 private:
  struct Step {
    bool has_turn = false;
    std::size_t first_envelope = 0, envelopes = 0;
    std::vector<std::size_t> receive_bytes;
  };

  /// How many of a step's envelopes come from a peer.
  static std::size_t envelopes_from(const Flows& flows, const Step& step, unsigned peer);
  static bool hears(const Flows& flows, std::size_t turn, unsigned peer);
  Turn split(const Flows& flows, const Step& step, ByteSpan received);

  BufferPool pool_{std::size_t{16} << 20U};
  std::deque<Turn> announced_;                    ///< encoded, not sent yet
  std::deque<std::vector<std::size_t>> lengths_;  ///< of the peers' messages of these, once known
  std::deque<Step> in_flight_;
  std::size_t sent_ = 0;  ///< turns
  std::uint64_t completed_ = 0;
};

}  // namespace gradwire::exchange
