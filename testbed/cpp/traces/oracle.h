// What a history would send if it knew every tensor's identity and future, and needed no index.
#pragma once

#include "traces/trace.h"

namespace gradwire::traces {

/// Returns the bytes of each step with this much memory at each end.
///
/// It fills the memory with the gaps between two transfers of a tensor, in the order of their
/// saving per byte and time. That is optimal if all gaps fit, and otherwise a greedy estimate.
std::vector<double> oracle_bytes(const std::vector<Step>& trace, std::uint64_t memory_bytes);

}  // namespace gradwire::traces
