// Combines a few words of all ranks, one vote at a time, without allocating once it is warm.
//
// On one node the ballots lie in shared memory, and a few ranks send them to each other. That takes
// one trip, and a ballot can bring values along. More ranks would connect too many pairs, so they
// use MPI's own all-reduce, which takes a trip for each level of a tree, up and down.
#pragma once

#include "base/bytes.h"
#include "mpi/transport/communicator.h"

namespace gradwire::mpi {

class BallotBox {
 public:
  enum class Rule : std::uint8_t { maximum, bitwise_or };

  /// The communicator must outlive it.
  explicit BallotBox(const Communicator& communicator);

  /// Tells whether a ballot can bring up to kBallotValueBytes along.
  bool carries_values() const noexcept;

  /// All ranks cast their votes in the same order, with the same rule and number of words. If they
  /// give a `slot`, all learn each one's.
  void cast(Rule rule, std::span<const std::uint64_t> words, std::optional<std::uint64_t> slot = {},
            ByteSpan values = {});
  /// Returns true once, when the result has arrived. It lasts until the next vote is cast.
  bool count();
  std::span<const std::uint64_t> result() const { return std::span(words_).first(combined_); }
  std::span<const std::uint64_t> slots() const { return std::span(words_).subspan(combined_); }
  /// Returns what a rank's ballot has brought along.
  ByteSpan values_of(unsigned rank) const { return ballots_[rank].subspan(head_bytes_); }

 private:
  enum class Carrier : std::uint8_t { none, memory, messages, reduction };

  std::span<std::uint8_t> inbox_of(unsigned rank);
  void send_to_all(std::size_t bytes);
  bool collect();

  const Communicator* communicator_;
  Carrier carrier_ = Carrier::none;
  Rule rule_ = Rule::maximum;
  std::vector<std::uint64_t> words_;  ///< The slots follow those that are combined.
  std::size_t combined_ = 0;
  std::size_t head_bytes_ = 0;  ///< A ballot has the words, a slot if any, and then the values.
  std::vector<ByteSpan> ballots_;
  std::uint64_t shared_votes_ = 0;
  unsigned collected_ = 0;  ///< The ballots of so many ranks have been seen in their mailboxes.
  Bytes inboxes_;
  std::vector<MPI_Request> requests_;  ///< A receive and a send follow each other for each rank.
  std::vector<MPI_Status> statuses_;
};

}  // namespace gradwire::mpi
