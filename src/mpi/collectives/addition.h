// The addition of the uncoded all-reduces, with the bits that the coded exchanges give.
#pragma once

#include "exchange/exact/addition.h"
#include "exchange/protocol/topology.h"

namespace gradwire::mpi {

struct Addition {
  /// Returns the addition of terms from all ranks.
  static Addition of_all(const exchange::AdditionRule& rule, const exchange::Topology& topology);

  std::size_t width() const noexcept { return element_size(rule.dtype); }
  /// Writes the sums or means of so many bytes to each of `outputs`, which may be among the terms.
  /// They begin at byte `offset` of the whole buffer.
  void operator()(std::size_t offset, std::span<const std::uint8_t* const> terms, std::size_t bytes,
                  std::span<std::uint8_t* const> outputs) const;

  exchange::AdditionRule rule;
  /// If it is given, the terms are by rank, and those of each node are added first.
  const exchange::Topology* nodes = nullptr;
};

}  // namespace gradwire::mpi
