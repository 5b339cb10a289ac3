#include "required_speeds.h"

#include <algorithm>

namespace gradwire::simulator {
namespace {

constexpr unsigned kManyThreads = 8;
constexpr double kTenGigabits = 10e9 / 8;

double required_warm_speed(const Cluster& cluster) {
  using enum Tensor::Kind;
  const unsigned threads = std::ranges::min(cluster.machine.cores);
  const bool is_very_fast = cluster.machine.link.path.bytes_per_s > kTenGigabits;
  const Tensor& tensor = cluster.tensor;
  if (threads >= kManyThreads) {
    if (tensor.kind == repeated) return 3;
    if (tensor.kind == slightly_changed) return is_very_fast ? 1.5 : 2.4;
    if (tensor.is_compressible) return is_very_fast ? 1.1 : 1.25;
  }
  if (tensor.kind == repeated) return is_very_fast ? 1 : 1.5;
  // Where copying alone keeps a single thread busy, checksums leave it 0.75 of its speed.
  return threads == 1 && is_very_fast ? 0.7 : 0.9;
}

}  // namespace

Speeds required_speeds(const Cluster& cluster) {
  const double warm = required_warm_speed(cluster);
  // A third of so short a job goes into measuring the link and filling the history.
  return {.whole_job = 0.75 * std::min(warm, 1.5), .warm_steps = warm};
}

}  // namespace gradwire::simulator
