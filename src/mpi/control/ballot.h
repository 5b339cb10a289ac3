// The words of a transaction's opening vote, of which all ranks learn the maximum.
#pragma once

#include <array>
#include <bit>

#include "mpi/control/stopwatch.h"
#include "mpi/transport/shared_layout.h"

namespace gradwire::mpi {

/// A hash and its complement. After a vote they still fit if all ranks have given the same hash.
struct ComparedHash {
  static ComparedHash of(std::uint64_t hash) { return {.hash = hash, .complement = ~hash}; }
  bool is_unanimous() const { return hash == ~complement || (hash == 0 && complement == 0); }

  /// A rank that leaves both 0 agrees to any.
  std::uint64_t hash = 0;
  std::uint64_t complement = 0;
};

struct Ballot {
  bool is_confirmed() const {
    return call.is_unanimous() && decisions.is_unanimous() && refuses == 0;
  }

  ComparedHash call;
  ComparedHash decisions;  ///< They are a lossy method's, which not all ranks follow.
  std::uint64_t refuses = 0;
  std::uint64_t declines = 0;  ///< The rank leaves the call to MPI.
  /// The closing vote has so many words. Without any there is none.
  std::uint64_t closing_words = 0;
  std::uint64_t leaver = 0;  ///< A rank that makes no further call gives its number plus 1.
  std::uint64_t stays = 0;   ///< All others give 1.
  // The bits of doubles that are not negative have the order of their values.
  Pace pace;  ///< It is that of the last transaction, if that had a choice.
};

using BallotWords = std::array<std::uint64_t, sizeof(Ballot) / sizeof(std::uint64_t)>;
static_assert(sizeof(Ballot) + sizeof(std::uint64_t) <= kBallotBytes - kBallotValueBytes);

}  // namespace gradwire::mpi
