// The library's own duplicates of a user's communicator, where its ranks are, and the memory that
// those of a node share.
#pragma once

#include <chrono>
#include <optional>
#include <vector>

#include "exchange/protocol/topology.h"
#include "gradwire/nodes.h"
#include "mpi/transport/calls.h"
#include "mpi/transport/node_memory.h"

namespace gradwire::mpi {

/// Over TCP, Open MPI sends more than 64 KiB only after a reply, which queues behind the peer's own
/// data, so that the two directions take turns. Messages to other hosts may therefore travel in
/// fragments of this size.
inline constexpr std::size_t kFragmentBytes = std::size_t{63} << 10U;

/// Tells whether MPI may reach a process over a network.
bool is_remote(const NodeIdentity& own, const NodeIdentity& peer) noexcept;

class Communicator {
 public:
  /// Collective: it begins to connect.
  explicit Communicator(MPI_Comm parent);
  /// Frees the duplicates. No message may be on its way.
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;
  Communicator(Communicator&&) = delete;
  Communicator& operator=(Communicator&&) = delete;

  /// Does what can be done without waiting, and returns whether that was anything.
  bool connect();
  bool is_connected() const noexcept { return stage_ == Stage::connected; }
  unsigned rank() const noexcept { return rank_; }
  unsigned world() const noexcept { return world_; }

  // The rest holds once it is connected.

  /// Messages on the first are probed for, whatever their tags. Those whose receives are posted
  /// ahead, which spares MPI a copy, therefore need a second.
  MPI_Comm probed() const noexcept { return probed_; }
  MPI_Comm posted() const noexcept { return posted_; }

  /// Tells whether both have the same processes, in any order.
  bool has_ranks_of(const Communicator& other) const;

  /// Returns each rank's node, or throws as find_nodes does.
  const std::vector<std::uint32_t>& nodes() const;
  /// If that throws, each rank counts as a node here.
  const exchange::Topology& topology() const noexcept { return topology_; }
  /// Returns the ranks of this rank's node, and its own place among them.
  const std::vector<unsigned>& node() const { return topology_.members(topology_.node_of(rank_)); }
  unsigned local_rank() const noexcept { return topology_.local_rank(rank_); }
  /// Shared memory is faster without fragments. Open MPI divides only long messages among several
  /// networks by their speeds, and may send all short ones over the slowest.
  bool has_fragments(unsigned from, unsigned to) const noexcept;

  /// Tells whether more ranks may run on this one's cores than it has. So it is until connected.
  bool is_oversubscribed() const noexcept { return is_oversubscribed_; }

  /// Tells whether the ranks of every node have mapped each other's memory.
  bool shares_memory() const noexcept { return memory_ != nullptr; }
  /// The same, if all are on one node.
  bool is_all_shared() const noexcept { return shares_memory() && topology_.count() == 1; }
  /// It exists if they share memory.
  NodeMemory& memory() const noexcept { return *memory_; }

  /// Returns about how long a message takes in one direction, unless all share memory.
  double trip_s() const noexcept;

 private:
  enum class Stage : std::uint8_t {
    first_copy,
    second_copy,
    introducing,
    mapping,
    timing,
    connected,
  };

  /// What each rank tells all others.
  struct Introduction {
    std::uint64_t protocol = 0;
    NodeIdentity identity;
    std::uint64_t is_on_one_network = 0;
    std::array<std::uint64_t, 4> cores{};  ///< It may run on these, by their numbers modulo 256.
    NodeMemory::Offer memory;
  };

  void introduce();
  void locate();
  void map();
  void time_trips();

  MPI_Comm probed_ = MPI_COMM_NULL;
  MPI_Comm posted_ = MPI_COMM_NULL;
  MPI_Request request_ = MPI_REQUEST_NULL;
  Stage stage_ = Stage::first_copy;
  unsigned rank_ = 0;
  unsigned world_ = 1;
  std::vector<Introduction> ranks_;
  std::vector<std::uint32_t> nodes_;
  std::optional<Error> nodes_error_;
  exchange::Topology topology_{{}, 1};
  std::unique_ptr<NodeMemory> memory_;
  std::atomic<bool> is_oversubscribed_ = true;
  std::uint64_t is_unmapped_ = 0;  ///< This holds for any rank.
  unsigned timed_rounds_ = 0;
  std::chrono::steady_clock::time_point round_start_;
  double round_s_ = 1;
};

}  // namespace gradwire::mpi
