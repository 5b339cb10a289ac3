// How fast the plugin must be on a cluster. Nothing that the plugin reports can lower these bounds.
#pragma once

#include "cluster_race.h"

namespace gradwire::simulator {

Speeds required_speeds(const Cluster& cluster);

}  // namespace gradwire::simulator
