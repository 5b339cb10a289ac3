// Exact top-k for all tensors of a bucket, with ties to the lower index.
//
// The least selected magnitude is found digit by digit, from histograms. The runs then count what
// they have, which gives each selected value its place in the message. These launches read only the
// lines whose largest value can matter.
#pragma once

#include "device/sparse/message.h"

namespace gradwire::device::sparse {

template <u32 kCount>
struct Histogram {
  u32 bins[kCount];
};

/// It is 0 only for a line of zeros.
GRADWIRE_DEVICE u16 top_of(u32 largest) { return static_cast<u16>((largest + 0x7fff) >> 15U); }

/// Call it once the run has added to its tensor's bins. The last one finds the digit at `shift`.
template <u32 kCount>
GRADWIRE_DEVICE void narrow(const Run& run, Histogram<kCount>& memory, u32 shift) {
  constexpr u32 kEach = kCount / kLanes;
  if (double unused = 0; !run.is_last(unused)) return;
  Progress& progress = run.progress();
  const u32 wanted = progress.wanted;
  GRADWIRE_DEVICE_UNROLL(16)
  for (u32 bin = simt::lane(); bin < kCount; bin += kLanes)
    memory.bins[kCount - 1 - bin] = simt::fresh(progress.bins[bin]);
  for (u32 bin = simt::lane(); bin < kCount; bin += kLanes) progress.bins[bin] = 0;
  simt::sync();
  const u32* const own = &memory.bins[kEach * simt::lane()];
  u32 count = 0;
  for (u32 i = 0; i < kEach; ++i) count += own[(i + simt::lane()) % kEach];  // in different banks
  u32 above = simt::sum_below(count);
  if (above >= wanted || above + count < wanted) return;
  u32 i = 0;
  for (; above + own[i] < wanted; ++i) above += own[i];
  progress.threshold |= (kCount - 1 - kEach * simt::lane() - i) << shift;
  progress.wanted = wanted - above;
}

/// Calls `visit(index, magnitude, exists)` in all lanes, for each line that may reach a threshold.
template <class Visit>
GRADWIRE_DEVICE void visit_lines(const Run& run, u32 threshold, const Visit& visit) {
  constexpr u32 kTogether = 4;
  const Range range = run.range();
  const float* const residual = simt::at<float>(run.row().residual) + range.first;
  for (u32 at = 0; at < range.count; at += kLanes * kLanes) {
    const bool exists = at + kLanes * simt::lane() < range.count;
    const u32 top = exists ? run.tops()[at / kLanes + simt::lane()] : 0;
    const u32 nonzero = simt::ballot(top != 0);
    for (u32 lines = simt::ballot(exists && top << 15U >= threshold); lines != 0;) {
      u32 indices[kTogether];
      u32 sizes[kTogether];
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kTogether; ++j, lines &= lines - 1) {
        indices[j] = lines != 0 ? Range::index(at, lowest_one(lines)) : kRun;
        const bool is_read = indices[j] < range.count && (lines & (0 - lines) & nonzero) != 0;
        sizes[j] = is_read ? magnitude(residual[indices[j]]) : 0;
      }
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kTogether; ++j)
        if (indices[j] < kRun) visit(range.first + indices[j], sizes[j], indices[j] < range.count);
    }
  }
}

/// Finds a further digit, among the values that begin like the threshold.
template <u32 kShift>
struct RefineKernel {
  using Launch = sparse::Launch;
  using Memory = Histogram<kBins / 2>;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& memory) {
    const Run run(launch);
    if (!run.selects()) return;
    Progress& progress = run.progress();
    const u32 threshold = progress.threshold;
    u32 in_first = 0;  // That bin may get millions of zeros, or of values that came from bf16.
    visit_lines(run, threshold, [&](u32 /*index*/, u32 size, bool exists) {
      const u32 bin = exists ? (size ^ threshold) >> kShift : kBins;
      if (bin == 0) ++in_first;
      if (bin != 0 && bin < kBins / 2) simt::atomic_add(&progress.bins[bin], 1U);
    });
    in_first = simt::sum(in_first);
    if (in_first != 0 && simt::lane() == 0) simt::atomic_add(&progress.bins[0], in_first);
    narrow(run, memory, kShift);
  }
};

/// Adds what a run has above the threshold and at it to the run's leaf, and to the nodes above.
struct CountKernel {
  using Launch = sparse::Launch;
  using Memory = NoMemory;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& /*memory*/) {
    const Run run(launch);
    if (!run.selects()) return;
    const u32 threshold = run.progress().threshold;
    u32 both = 0;
    visit_lines(run, threshold, [&](u32 /*index*/, u32 size, bool exists) {
      if (exists && size >= threshold) both += size > threshold ? 1 : 1U << 16U;
    });
    both = simt::sum(both);
    if (both == 0 || simt::lane() != 0) return;
    Node* level = run.leaves();
    u32 own = run.number();
    for (u32 nodes = run.runs();; level += nodes, nodes = divide_up(nodes, kLanes), own /= kLanes) {
      simt::atomic_add(&level[own].counts, u64{both >> 16U} << 32U | (both & 0xffffU));
      if (nodes <= kLanes) break;
    }
  }
};

/// Visits the selected values: first for their scales, and then to write and subtract them.
template <bool kPacks>
struct TakeKernel {
  using Launch = sparse::Launch;
  using Memory = NoMemory;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& /*memory*/) {
    const Run run(launch);
    const Section& section = run.row().section;
    if (!run.selects() || (!kPacks && section.group == 0)) return;
    const u32 first = run.range().first;
    const bool has_skip = kPacks && first != 0 && first % (1U << section.skip_shift()) == 0;
    const u64 own = run.leaves()[run.number()].counts;
    if (own == 0 && !has_skip) return;
    const u32 threshold = run.progress().threshold;
    const u32 wanted = run.progress().wanted;
    u32 above = 0;
    u32 ties = 0;
    count_before(run, above, ties);
    u32* const message = run.message(launch.party);
    if (has_skip && simt::lane() == 0)
      message[section.skips + (first >> section.skip_shift()) - 1] = above + smaller(ties, wanted);
    if (static_cast<u32>(own) == 0 && ties >= wanted) return;
    visit_lines(run, threshold, [&](u32 index, u32 size, bool exists) {
      const u32 are_above = simt::ballot(exists && size > threshold);
      const u32 are_ties = simt::ballot(exists && size == threshold);
      const u32 tie = ties + simt::count_below(are_ties);
      const u32 entry = above + simt::count_below(are_above) + smaller(tie, wanted);
      above += simt::count_ones(are_above);
      ties += simt::count_ones(are_ties);
      if (!exists || size < threshold || (size == threshold && tie >= wanted)) return;
      if constexpr (kPacks) {
        pack(run.row(), message, entry, index);
      } else if (u32& scale = message[section.scales + entry / section.group];
                 size > simt::fresh(scale)) {
        simt::atomic_max(&scale, size);
      }
    });
  }

 private:
  GRADWIRE_DEVICE static void count_before(const Run& run, u32& above, u32& ties) {
    const Node* level = run.leaves();
    u64 counts = 0;
    for (u32 own = run.number(), nodes = run.runs(); own > 0; own /= kLanes) {
      if (simt::lane() < own % kLanes) counts += level[own / kLanes * kLanes + simt::lane()].counts;
      level += nodes;
      nodes = divide_up(nodes, kLanes);
    }
    above = simt::sum(static_cast<u32>(counts));
    ties = simt::sum(static_cast<u32>(counts >> 32U));
  }

  GRADWIRE_DEVICE static void pack(const Row& row, u32* message, u32 entry, u32 index) {
    const Section& section = row.section;
    float& residual = simt::at<float>(row.residual)[index];
    const float scale = scale_of(section, message, entry);
    const u32 symbol = to_symbol(section, residual, scale);
    residual -= from_symbol(section, symbol, scale);
    if (row.masks) simt::at<float>(row.momentum)[index] = 0;
    const u32 low_bits = section.low_bits;
    put_bits(message + section.highs, u64{index >> low_bits} + entry, 1);
    put_bits(message + section.entries, u64{entry} * (low_bits + section.value_bits),
             u64{symbol} << low_bits | (index & ((1U << low_bits) - 1)));
  }
};

}  // namespace gradwire::device::sparse
