#include "mpi/collectives/ballot_sum.h"

#include "base/per_thread.h"

namespace gradwire::mpi {

bool BallotSum::fits(const Context& context, std::uint64_t bytes) {
  const Communicator& communicator = *context.communicator;
  if (!context.ballots.carries_values() || bytes > kBallotValueBytes) return false;
  // A link that several ranks share carries each of their ballots to each rank behind it.
  const std::uint64_t world = communicator.world();
  const std::uint64_t copies = communicator.topology().is_flat() ? world - 1 : world * world;
  return bytes * copies <= kBallotValueBytes;
}

bool BallotSum::progress() {
  if (is_done_ || !context_->is_confirmed) return false;
  // A rank that has joined casts its ballot before it knows the call, and counts as zeros.
  static constexpr std::array<std::uint8_t, kBallotValueBytes> kZeros{};
  struct Terms : std::vector<const std::uint8_t*> {};
  auto& terms = per_thread<Terms>();
  const Communicator& communicator = *context_->communicator;
  terms.resize(communicator.world());
  for (unsigned rank = 0; rank < terms.size(); ++rank) {
    const ByteSpan values = context_->ballots.values_of(rank);
    terms[rank] = values.size() == out_.size() ? values.data() : kZeros.data();
    if (rank != communicator.rank())
      context_->count_uncoded(&ExchangeStats::to_owners, rank, out_.size());
  }
  addition_(0, terms, out_.size(), std::array{out_.data()});
  is_done_ = true;
  return true;
}

}  // namespace gradwire::mpi
