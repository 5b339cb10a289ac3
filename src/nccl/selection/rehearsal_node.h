// A rehearsal presents each half of a machine's ranks to NCCL as a node.
//
// The command closes every path between GPUs but the network. A rank that knows its place then
// takes the host id of its half, and opens shared memory again. Ranks with the same host id thus
// always have the same paths, and a job runs even if only some of its ranks know their place.
#pragma once

#include <optional>
#include <string>
#include <string_view>

namespace gradwire::nccl {

struct RehearsalNode {
  std::string host_id;
  unsigned rank = 0, ranks = 0;  ///< These count the whole job.
};

/// Takes each of NCCL's questions for a variable. Returns null unless a rehearsal replaces it.
const char* rehearsal_value(std::string_view name);

/// Whether NCCL reads its variables through this library, which older releases cannot do.
bool does_nccl_ask() noexcept;

/// Returns nothing unless this rank is part of a rehearsal as two nodes. The first answer stays.
const std::optional<RehearsalNode>& rehearsal_node();

}  // namespace gradwire::nccl
