// Messages whose receivers know their lengths and places, so that they need no copy and no header.
#pragma once

#include <deque>

#include "base/bytes.h"
#include "mpi/transport/communicator.h"

namespace gradwire::mpi {

class PostedMessages {
 public:
  /// Sends and receives that are awaited together.
  struct Batch {
    std::vector<MPI_Request> requests;
    std::vector<int> sources;  ///< They are -1 for sends.
    bool is_whole = false;
  };
  /// Ballots have the tag 0, and these messages one from 1 to this.
  static constexpr int kTags = 32000;

  /// The communicator must outlive it.
  explicit PostedMessages(const Communicator& communicator)
      : communicator_(&communicator), sent_(communicator.world()), taken_(communicator.world()) {}

  /// Unless a batch `is_whole` on both sides, its messages may travel in fragments.
  Batch* open(bool is_whole = false);
  /// These do nothing without bytes.
  void send(Batch* batch, unsigned peer, int tag, ByteSpan bytes);
  void receive(Batch* batch, unsigned peer, int tag, std::span<std::uint8_t> bytes);
  /// Tells whether a batch has ended, and then closes it and sets the pointer to null.
  bool close(Batch*& batch);

  // After a failure, these clear up all open batches.

  /// Withdraws the receives that no message has matched yet.
  void cancel();
  /// Counts this rank's messages to a peer, since the communicator was made.
  std::uint64_t sent_to(unsigned peer) const { return sent_[peer]; }
  /// Drops a peer's messages until it has had so many, and tells whether that is done. It must
  /// follow all of the transaction's votes.
  bool drain(unsigned peer, std::uint64_t count);
  /// Tells whether all batches have ended, and then closes them.
  bool close_all();

 private:
  bool are_receives_over();

  const Communicator* communicator_;
  std::deque<Batch> batches_;
  std::vector<Batch*> closed_;
  std::vector<std::uint64_t> sent_, taken_;  ///< These are by peer.
  Bytes dropped_;
  MPI_Request dropping_ = MPI_REQUEST_NULL;
};

}  // namespace gradwire::mpi
