// The kernels that decode sparse messages: for a lossless all-reduce, and into the bucket's mean.
#pragma once

#include "device/sparse/message.h"

namespace gradwire::device::sparse {

/// The sum of some parties' messages in one run, in the order of the parties.
class RunSums {
 public:
  GRADWIRE_DEVICE void decode(const Run& run, u32 first_party, u32 end_party) {
    for (u32 i = simt::lane(); i < kRun; i += kLanes) sums_[i] = 0;
    simt::sync();
    for (u32 party = first_party; party < end_party; ++party)
      add_entries(run.row().section, run.message(party), run.range(), &sums_[0]);
  }

  GRADWIRE_DEVICE Lines load(u32 at) const {
    Lines lines{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 j = 0; j < kBatch; ++j) lines.values[j] = sums_[Range::index(at, j)];
    return lines;
  }

 private:
  float sums_[kRun];
};

GRADWIRE_DEVICE Elements dense_of(const Launch& launch, const Row& row) {
  return floats_at(launch.dense + sizeof(float) * row.dense_at);
}

/// Writes this party's term of the lossless all-reduce. It changes nothing that it reads.
struct ExpandKernel {
  using Launch = sparse::Launch;
  using Memory = RunSums;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& sums) {
    const Run run(launch);
    const Row& row = run.row();
    if (!row.is_dense) return;
    if (!row.is_exact) sums.decode(run, launch.party, launch.party + 1);
    const float clip_factor = run.progress().clip_factor;
    for (u32 at = 0; at < run.range().count; at += kBatch * kLanes) {
      Lines lines = row.is_exact ? run.prepared(at) : sums.load(at);
      if (row.is_exact && clip_factor != 1)
        for (float& value : lines.values) value = fitted(value * clip_factor, launch.coded);
      run.range().store(dense_of(launch, row), at, lines);
    }
  }
};

/// Replaces the gradients by their means. It changes nothing unless all messages are whole.
struct MeanKernel {
  using Launch = sparse::Launch;
  using Memory = RunSums;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& sums) {
    const Run run(launch);
    if (has_obstacle(launch, run)) return;
    const Row& row = run.row();
    const Range range = run.range();
    if (!row.is_dense) sums.decode(run, 0, launch.parties);
    const float share = 1 / static_cast<float>(launch.parties);
    double squares = 0;
    for (u32 at = 0; at < range.count; at += kBatch * kLanes) {
      Lines means = row.is_dense ? range.load(dense_of(launch, row), at) : sums.load(at);
      GRADWIRE_DEVICE_UNROLL()
      for (float& mean : means.values) {
        // A sum that begins with 0 has no negative zero.
        mean = row.rounds_sum ? cast(cast(mean, launch.coded) * share, launch.coded)
                              : (0 + mean) * share;
      }
      if (row.next_momentum != 0) apply_momentum(row, range, at, means);
      GRADWIRE_DEVICE_UNROLL()
      for (float& mean : means.values) {
        mean = fitted(mean * row.mean_factor, launch.coded);
        squares += double{mean} * double{mean};
      }
      restore(launch, run, at, means);
    }
    squares = folded(squares);
    if (run.is_last(squares) && simt::lane() == 0) run.finding().mean_squares = squares;
  }

 private:
  GRADWIRE_DEVICE static bool has_obstacle(const Launch& launch, const Run& run) {
    u32 all = *simt::at<u32>(launch.lacks);
    for (u32 party = simt::lane(); party < launch.parties; party += kLanes) {
      const MessageHeader header = run.header(party);
      const u32 obstacles = header.serial == launch.serial ? header.obstacles : kIsForeign;
      if (simt::block() == 0) simt::at<u32>(launch.obstacles)[party] = obstacles;
      all |= obstacles;
    }
    return simt::any(all != 0);
  }

  /// As exchange::store_exact_mean.
  GRADWIRE_DEVICE static void apply_momentum(const Row& row, Range range, u32 at, Lines& means) {
    Lines momenta = range.load(floats_at(row.momentum), at);
    const float m = row.momentum_factor;
    GRADWIRE_DEVICE_UNROLL()
    for (u32 j = 0; j < kBatch; ++j) {
      float& mean = means.values[j];
      const float u = (row.accumulates ? 1 : m) * momenta.values[j] + mean;
      if (is_finite(u)) momenta.values[j] = flushed(u);
      const float unsent = row.accumulates ? mean : u;
      mean = row.nesterov ? m * unsent + mean : unsent;
    }
    range.store(floats_at(row.next_momentum), at, momenta);
  }

  /// As training::Pass::restore.
  GRADWIRE_DEVICE static void restore(const Launch& launch, const Run& run, u32 at, Lines means) {
    const Row& row = run.row();
    if (launch.factor != 1)
      for (float& mean : means.values) mean = cast(mean * launch.factor, launch.coded);
    if (launch.loss_scale != 0) {
      for (float& mean : means.values) {
        mean = cast(mean * launch.loss_scale, row.gradient.dtype);
        if (!is_finite(mean)) run.finding().mean_overflows = true;
      }
    }
    if (row.carried.address != 0) {
      const Lines carried = run.range().load(row.carried, at);
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kBatch; ++j) means.values[j] += carried.values[j];
    }
    run.range().store(row.gradient, at, means);
  }
};

}  // namespace gradwire::device::sparse
