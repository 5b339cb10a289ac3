// The kernels that pass over whole arrays: a loop's changes to the state, the gradient's norm, and
// error feedback with DGC's momentum.
#pragma once

#include "device/sparse/selection_kernels.h"

namespace gradwire::device::sparse {

struct BlendKernel {
  using Launch = BlendLaunch;
  using Memory = NoMemory;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& /*memory*/) {
    const BlendRow& row = launch.rows[find_row(&launch.rows[0], launch.count)];
    const Range range = Range::of(row);
    for (u32 at = 0; at < range.count; at += kBatch * kLanes) {
      Lines lines = range.load(floats_at(row.own), at);
      const Lines other = range.load(floats_at(row.other), at);
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kBatch; ++j) {
        lines.values[j] *= row.own_factor;
        if (row.adds) lines.values[j] += row.other_factor * other.values[j];
      }
      range.store(floats_at(row.to), at, lines);
    }
  }
};

/// It changes no state, so that a bucket with an obstacle can be repeated.
struct MeasureKernel {
  using Launch = sparse::Launch;
  using Memory = NoMemory;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& /*memory*/) {
    const Run run(launch);
    double squares = 0;
    for (u32 at = 0; at < run.range().count; at += kBatch * kLanes) {
      const Lines lines = run.prepared(at);
      GRADWIRE_DEVICE_UNROLL()
      for (const double value : lines.values) squares += value * value;
    }
    squares = folded(squares);
    if (run.is_last(squares) && simt::lane() == 0) judge(launch, run, squares);
  }

 private:
  GRADWIRE_DEVICE static void judge(const Launch& launch, const Run& run, double squares) {
    const Row& row = run.row();
    const double norm = std::sqrt(squares);
    const bool is_sound = squares < 0x1p1000;
    u32 obstacle = 0;
    Address copy = 0;
    if (!is_sound && launch.loss_scale != 0) {
      obstacle = kOverflows;
    } else if (!is_sound && (!row.is_exact || launch.refuses_exact)) {
      obstacle = kRefuses;
    } else if (norm > row.spike_limit) {
      const u64 floats = row.padded * (row.momentum != 0 ? 2 : 1);
      const u64 used = simt::atomic_add(simt::at<u64>(launch.reserve.address), floats);
      copy = launch.reserve.address + sizeof(u64) + sizeof(float) * used;
      if (used + floats > launch.reserve.capacity) obstacle = kLacksReserve;
    }
    const bool clips = is_sound && row.clip_limit > 0 && norm > row.clip_limit;
    run.progress().clip_factor = clips ? static_cast<float>(row.clip_limit / norm) : 1;
    run.progress().copy = copy;
    run.progress().wanted = row.section.count;
    run.finding().squares = squares;
    run.finding().is_refused = obstacle == kRefuses;
    run.header(launch.party).serial = launch.serial;
    if (obstacle != 0) simt::atomic_or(&run.header(launch.party).obstacles, obstacle);
  }
};

/// It follows feedback::update, and counts the first digits of the new residual.
struct UpdateKernel {
  using Launch = sparse::Launch;
  using Memory = Histogram<kBins>;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& memory) {
    const Run run(launch);
    if (!run.selects()) return;
    const Row& row = run.row();
    const Range range = run.range();
    const float factor = row.gradient_factor * run.progress().clip_factor;
    const Address copy = run.progress().copy;
    for (u32 bin = simt::lane(); bin < kBins; bin += kLanes) memory.bins[bin] = 0;
    simt::sync();
    bool overflows = false;
    for (u32 at = 0; at < range.count; at += kBatch * kLanes) {
      Lines residual = range.load(floats_at(row.residual), at);
      Lines momentum = range.load(floats_at(row.momentum), at);
      const Lines gradient = run.prepared(at);
      if (copy != 0) store(row, copy, copy + sizeof(float) * row.padded, at, residual, momentum);
      u32 top = 0;
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kBatch; ++j) {
        overflows |= !add(row, factor * gradient.values[j], residual.values[j], momentum.values[j]);
        const u32 size = magnitude(residual.values[j]);
        if (Range::index(at, j) < range.count) simt::atomic_add(&memory.bins[size >> 20U], 1U);
        const u32 largest = simt::most(size);
        if (simt::lane() == j) top = largest;
      }
      if (simt::lane() < kBatch) run.tops()[at / kLanes + simt::lane()] = top_of(top);
      store(row, row.residual, row.momentum, at, residual, momentum);
    }
    if (copy != 0) run.finding().copy = copy;
    if (overflows) {
      run.finding().is_refused = true;
      simt::atomic_or(&run.header(launch.party).obstacles, kSumOverflows);
    }
    simt::sync();
    for (u32 bin = simt::lane(); bin < kBins; bin += kLanes)
      if (memory.bins[bin] != 0) simt::atomic_add(&run.progress().bins[bin], memory.bins[bin]);
    narrow(run, memory, 20);
  }

 private:
  GRADWIRE_DEVICE static void store(const Row& row, Address residual, Address momentum, u32 at,
                                    const Lines& residuals, const Lines& momenta) {
    Range padded = Range::of(row);
    padded.count = static_cast<u32>(smaller<u64>(kRun, row.padded - padded.first));
    padded.store(floats_at(residual), at, residuals);
    if (row.momentum != 0) padded.store(floats_at(momentum), at, momenta);
  }

  /// Returns false, and changes nothing, if a sum overflows.
  GRADWIRE_DEVICE static bool add(const Row& row, float g, float& residual, float& momentum) {
    const float m = row.momentum_factor;
    float v = row.residual_factor * (row.residual_factor < 1 ? flushed(residual) : residual);
    float u = 0;
    if (row.momentum == 0) {
      v += g;
    } else if (row.accumulates) {
      u = momentum + (row.nesterov ? m : 1) * g;
      v += (row.nesterov ? 1 + m : 1) * g;
    } else if (row.nesterov) {
      u = m * (momentum + g);
      v = v + u + g;
    } else {
      u = m * momentum + g;
      v += u;
    }
    if (!is_finite(u) || !is_finite(v)) return false;
    residual = v;
    momentum = flushed(u);
    return true;
  }
};

}  // namespace gradwire::device::sparse
