// Which ranks take part in a call by themselves, and which have joined and only follow the others.
// Each rank has a slot in the opening vote; see docs/spec/exchange-protocol.md 7.1.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <vector>

namespace gradwire::mpi {

struct Attendance {
  static constexpr std::uint64_t kWaits = 0;    ///< The rank has joined, and needs a briefing.
  static constexpr std::uint64_t kFollows = 1;  ///< It has joined, and knows the call.
  /// Any other rank adds this to a number of its choice.
  static constexpr std::uint64_t kActive = 2;
  static constexpr std::uint64_t kLargestNumber = UINT64_MAX - kActive;

  /// Returns the first rank that has not joined.
  std::optional<unsigned> leader() const {
    for (unsigned rank = 0; rank < slots.size(); ++rank)
      if (slots[rank] >= kActive) return rank;
    return std::nullopt;
  }
  bool has_joined_ranks() const {
    return std::ranges::any_of(slots, [](std::uint64_t slot) { return slot < kActive; });
  }
  /// It is 0 for a rank that has joined.
  std::uint64_t number_of(unsigned rank) const { return std::max(slots[rank], kActive) - kActive; }

  /// These are by rank.
  std::vector<std::uint64_t> slots;
};

}  // namespace gradwire::mpi
