#include "late_bound.h"

#include <algorithm>

namespace gradwire::simulator {
namespace {

/// A compressible tensor has 10 random bits in 16. The rest allows for headers and code tables.
constexpr double kCompressedShare = 2.0 / 3;
/// A slight change touches one value in 64, and its position and new bits fit into four bytes.
constexpr double kDeltaShare = 1.0 / 32;

/// Returns the time from the arrival of the later rank until the data has left both ranks.
double sending_s(const Operation& operation, const Path& path) {
  const double whole_s = in_seconds(transfer_time(path, operation.tensor.bytes));
  const double compressed_s = kCompressedShare * whole_s;
  if (operation.tensor.kind == Tensor::Kind::fresh) return compressed_s;
  // The earlier rank waits for `compressed_s`, and then takes as long again to repeat its weights
  // ("Patience" in docs/spec/history.md). Only the part that outlasts the skew delays the job.
  const double skew_s = std::abs(in_seconds(operation.delays[0] - operation.delays[1]));
  const double repeat_s = skew_s > compressed_s ? std::max(2 * compressed_s - skew_s, 0.0) : 0;
  return kDeltaShare * whole_s + repeat_s;
}

}  // namespace

Time max_warm_time(const Program& program) {
  const Path& path = program.machine.link.path;
  Time total{};
  for (const Operation& operation : program.operations) {
    if (operation.step < kFirstWarmStep) continue;
    total += std::ranges::max(operation.delays) + program.launch_time + path.round_trip +
             from_seconds(sending_s(operation, path));
  }
  return total;
}

}  // namespace gradwire::simulator
