// The exchange buckets of calls, kept for the next call of the same kind.
// In: calls, in the same order on all ranks.
// Out: buckets, with the coding plans of earlier calls, and the multiplexer that runs them.
// Assumes: all ranks ask alike, and forget together after a call that has failed on any of them.
#pragma once

#include <list>
#include <vector>

#include "gradwire/multiplexer.h"
#include "gradwire/nodes.h"
#include "mpi/call.h"
#include "mpi/networks.h"
#include "mpi/streams.h"

namespace gradwire::mpi {

/// A communicator of the library's own.
struct Group {
  MPI_Comm comm = MPI_COMM_NULL;
  unsigned rank = 0, world = 1;
  NodeIdentity identity = node_identity();
  bool is_on_one_network = has_one_network();

  /// Shared memory is faster without fragments. Open MPI divides only long messages among several
  /// networks by their speeds, and may send all short ones over the slowest.
  bool sends_fragments_to(const NodeIdentity& peer) const noexcept {
    return is_on_one_network && is_remote(identity, peer);
  }
};

/// A call's buffer as buckets, one behind the other.
struct Plan {
  std::string key;
  std::vector<ExchangeBucket> buckets;
};

class Plans {
 public:
  /// The plan of such a call; it stays until kMost other ones have been asked for.
  Plan& find(const Call& call, const Group& group);
  /// Shared by all calls, so that its buffers are reused.
  Multiplexer& multiplexer(const Group& group);
  /// Learns where the ranks are. Call it, if at all, before the first plan or multiplexer.
  void locate(std::vector<NodeIdentity> ranks) { identities_ = std::move(ranks); }
  /// By rank, and empty before locate(). Throws as find_nodes does.
  const std::vector<std::uint32_t>& nodes();
  /// By rank, and empty before locate().
  const std::vector<NodeIdentity>& identities() const noexcept { return identities_; }
  void clear() noexcept {
    plans_.clear();
    multiplexer_.reset();
  }

  static constexpr std::size_t kMost = 64;

 private:
  std::list<Plan> plans_;  ///< the one last used in front
  std::optional<Multiplexer> multiplexer_;
  std::vector<std::uint32_t> nodes_;
  std::vector<NodeIdentity> identities_;
};

}  // namespace gradwire::mpi
