#include "cluster_race.h"

#include <algorithm>

#include "ring.h"

namespace gradwire::simulator {
namespace {

/// A pool first measures its idle cores after this time.
constexpr std::chrono::milliseconds kStartUpTime{100};
constexpr std::chrono::milliseconds kComputeTime{10};

/// These count only the time of communication.
struct ClusterTimes {
  Time whole_job{};
  Time warm_steps{};
};

ClusterTimes run_steps(Machine& world, const Cluster& cluster, const Ring::MakeChannel& make) {
  ClusterTimes times;
  Ring ring(world, cluster, make);
  ring.connect();
  world.scheduler.sleep(kStartUpTime);
  for (std::size_t step = 0; step < Cluster::kSteps; ++step) {
    if (cluster.is_rebuilt && step == Cluster::kFirstWarmStep) {
      ring.close();
      ring = Ring(world, cluster, make);
      ring.connect();
    }
    world.scheduler.sleep(kComputeTime);
    const Time time = ring.run_step(step);
    times.whole_job += time;
    if (step >= Cluster::kFirstWarmStep) times.warm_steps += time;
  }
  ring.close();
  return times;
}

/// A helper thread runs only if it has a core of its own. Without any, the proxy does their work.
std::size_t helpers_on(const Cluster& cluster, int node) {
  const std::size_t ends =
      Cluster::kChannels * (cluster.is_split.at(node) ? 1 : sending_nodes(cluster));
  return std::min<std::size_t>(cluster.helper_threads, cluster.machine.cores.at(node) / ends);
}

ClusterTimes time_plain_cluster(Seed& seed, const Cluster& cluster) {
  ClusterTimes times;
  Machine world{.seed = seed, .settings = cluster.machine};
  run_on(world, [&] {
    times = run_steps(world, cluster, [&](int sender) {
      const PlainSockets sockets{
          .count = cluster.sockets,
          .sending_helpers = helpers_on(cluster, sender),
          .receiving_helpers = helpers_on(cluster, 1 - sender),
      };
      return make_socket_channel(world, sockets);
    });
  });
  return times;
}

/// The ring enters and leaves a node through these processes, which may be the same.
struct PluginNode {
  std::shared_ptr<PluginProcess> entry;
  std::shared_ptr<PluginProcess> exit;
};

PluginNode start_node(Machine& world, const Cluster& cluster, int id) {
  ProcessSettings settings;
  settings.options.min_sockets = cluster.sockets;
  settings.options.threads = cluster.machine.cores.at(id);
  settings.options.threads_per_connection = cluster.helper_threads;
  settings.options.needs_spare_cores = true;
  settings.budget_segments = 512;
  settings.lifetime = std::chrono::minutes(5);
  auto waiting = std::make_shared<transport::WaitingReceivers>();
  const auto entry = std::make_shared<PluginProcess>(world, settings, waiting);
  if (!cluster.is_split.at(id)) return {.entry = entry, .exit = entry};
  if (cluster.traffic == Cluster::Traffic::forwarded && id == 0)
    waiting = std::make_shared<transport::WaitingReceivers>();
  return {.entry = entry, .exit = std::make_shared<PluginProcess>(world, settings, waiting)};
}

ClusterTimes time_plugin_cluster(Seed& seed, const Cluster& cluster) {
  ClusterTimes times;
  std::vector<StepBytes> steps(Cluster::kSteps);
  Machine world{.seed = seed, .settings = cluster.machine};
  run_on(world, [&] {
    const PerProcess<PluginNode> nodes{
        start_node(world, cluster, 0),
        start_node(world, cluster, 1),
    };
    times = run_steps(world, cluster, [&](int sender) {
      const int origin = cluster.traffic == Cluster::Traffic::forwarded ? 0 : sender;
      return make_plugin_channel(world, origin, *nodes.at(sender).exit, *nodes.at(1 - sender).entry,
                                 steps);
    });
    for (const PluginNode& node : nodes) {
      if (node.entry->context()->workers().can_take_over()) seed.reach("pool that takes over");
      if (node.entry->lost_pieces() > 0)
        seed.fail("a piece is lost, although its receiver has lost no block");
    }
  });
  return times;
}

}  // namespace

Speeds race(Seed& seed, const Cluster& cluster) {
  const ClusterTimes plain = time_plain_cluster(seed, cluster);
  const ClusterTimes plugin = time_plugin_cluster(seed, cluster);
  return {
      .whole_job = in_seconds(plain.whole_job) / in_seconds(plugin.whole_job),
      .warm_steps = in_seconds(plain.warm_steps) / in_seconds(plugin.warm_steps),
  };
}

}  // namespace gradwire::simulator
