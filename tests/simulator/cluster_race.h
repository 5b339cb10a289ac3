// Runs a cluster's job on plain sockets and on the plugin, and compares the two.
#pragma once

#include "cluster.h"

namespace gradwire::simulator {

/// The time on plain sockets over that on the plugin.
struct Speeds {
  double whole_job = 0;
  double warm_steps = 0;
};

Speeds race(Seed& seed, const Cluster& cluster);

}  // namespace gradwire::simulator
