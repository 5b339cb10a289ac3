// All-gathers that send how shards differ from the last result, of which each node keeps one copy
// (docs/spec/exchange-protocol.md 4.1).
#pragma once

#include <optional>

#include "base/state_memory.h"
#include "exchange/exact/handlers.h"
#include "exchange/protocol/topology.h"

namespace gradwire::exchange {

/// A rank's part of its node's copy: the shards of the ranks whose counterpart it is.
/// If a forked process has released its large shards, its first gather sends them whole.
struct GatherCache {
  Topology topology;
  std::vector<StateMemory> shards = {};  ///< by owner
  std::uint16_t epoch = 0;  ///< the same on two ranks only for the same result; 0: it is empty

  void clear() noexcept {
    shards.clear();
    epoch = 0;
  }
};

/// An empty cache, or none on a single node, where deltas would cross no link.
std::optional<GatherCache> gather_cache(std::vector<std::uint32_t> nodes, unsigned world);

/// `shape`: of phase 2, without an epoch yet. The shards are even and not empty. What is given by
/// reference must outlive the exchange, which updates `cache` if it succeeds.
std::unique_ptr<Exchange> delta_gather(PieceCoder& coder, std::span<std::uint8_t> data,
                                       const Ownership& ownership, const FlowShape& shape,
                                       GatherCache& cache);

}  // namespace gradwire::exchange
