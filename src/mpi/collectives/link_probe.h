// Measures the link between the nodes, or within the only one if its ranks share no memory.
//
// The first ranks of the nodes form a ring. In a round, each sends a message to the next and awaits
// one from the one before. After a few short ones, the messages double until they are large or time
// is up. A rank marks its last message, so the ranks need not agree on the number of rounds.
#pragma once

#include <chrono>

#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

class LinkProbe final : public Collective {
 public:
  /// `result` gets what this rank has seen, or stays as it is if the rank is not in the ring.
  LinkProbe(Context& context, Link& result);

  bool progress() override;
  bool is_done() const override { return batch_ == nullptr && !sends_ && !receives_; }

 private:
  using Clock = std::chrono::steady_clock;

  void begin_round();
  void conclude();

  Context* context_;
  Link* result_;
  int tag_;
  unsigned next_ = 0, previous_ = 0;
  bool sends_ = false, receives_ = false;  ///< No last message has left, or arrived.
  Bytes outgoing_, incoming_;
  PostedMessages::Batch* batch_ = nullptr;
  std::vector<Clock::time_point> arrivals_;  ///< These are by round.
};

}  // namespace gradwire::mpi
