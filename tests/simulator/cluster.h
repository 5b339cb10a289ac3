// Two nodes with many cores on a fast link, and the job that they run. The seed draws all of it.
#pragma once

#include "program.h"

namespace gradwire::simulator {

struct Cluster {
  static constexpr std::size_t kChannels = 2;
  static constexpr std::size_t kSteps = 6;
  /// By this step the link has been measured, and the data is in the history.
  static constexpr std::size_t kFirstWarmStep = 4;

  enum class Traffic : std::uint8_t {
    collective,
    one_way,
    /// Node 1 sends on what it has received. A further process on node 0 stands for a third node.
    forwarded,
  };

  /// Each process has as many threads as `machine` gives it cores.
  MachineSettings machine;
  unsigned sockets = 1;
  unsigned helper_threads = 0;  ///< NCCL_SOCKET_NTHREADS
  Traffic traffic = Traffic::collective;
  /// The ring enters such a node through one process, and leaves it through another.
  PerProcess<bool> is_split{};
  Tensor tensor;
  /// Node 1 starts each step this much later.
  Time skew{};
  /// The warm steps then run on new connections.
  bool is_rebuilt = false;
};

Cluster draw_cluster(Seed& seed);
std::string describe(const Cluster& cluster);

/// Returns how many nodes send, counting from node 0.
inline int sending_nodes(const Cluster& cluster) {
  return cluster.traffic == Cluster::Traffic::one_way ? 1 : 2;
}

}  // namespace gradwire::simulator
