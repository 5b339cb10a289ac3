// The arguments of the kernels of dgc and topk. The host decides, and gives them a table with a row
// for each tensor. Each block takes one run of a tensor.
#pragma once

#include "device/simt.h"
#include "gradwire/dtype.h"

namespace gradwire::device::sparse {

/// These are the runs of feedback::squared_norm. A line has a value for each lane.
inline constexpr u32 kRunShift = 11;
inline constexpr u32 kRun = 1U << kRunShift;
inline constexpr u32 kLines = kRun / kLanes;
/// The selection finds a magnitude in digits of 11, 10 and 10 bits.
inline constexpr u32 kBins = 2048;

/// Values in f32, bf16 or f16.
struct Elements {
  Address address;
  DType dtype = DType::f32;
};

/// Why a rank has not coded its bucket. A message's header has them as bits.
inline constexpr u32 kLacksReserve = 1;  ///< The state before a spike has not been copied.
inline constexpr u32 kOverflows = 2;     ///< A gradient is not finite under a loss scale.
inline constexpr u32 kRefuses = 4;       ///< The same without one.
/// This one arises while the state is being changed, and so lets that go on.
inline constexpr u32 kSumOverflows = 8;
inline constexpr u32 kIsForeign = 16;  ///< Receivers add it for a header of another call.

struct MessageHeader {
  u32 serial;
  u32 obstacles;
};

/// A tensor's part of a message; see docs/spec/device-message.md. Places count words of 32 bits.
struct Section {
  u32 count;       ///< of the selected values
  u32 low_bits;    ///< of an index
  u32 value_bits;  ///< of a value
  u32 levels;      ///< Values are integers up to this, or with 0 floats of `dtype`.
  u32 group;       ///< So many values share a scale, or with 0 there is none.
  DType dtype = DType::f32;
  u64 scales, skips, highs, entries;

  /// A decoder can begin at every index with so many low zeros.
  GRADWIRE_ANYWHERE u32 skip_shift() const { return smaller(larger(low_bits + 9, kRunShift), 31U); }
};

struct Row {
  u32 first_run;
  u32 count;
  u64 padded;           ///< the length of its residual and momentum
  Elements gradient;    ///< The mean replaces it.
  Elements carried;     ///< the mean of earlier micro-batches, or at address 0
  bool has_overflowed;  ///< One of those has, so this gradient counts as zeros.

  bool is_exact;  ///< It has no residual and no section, and its momentum is that of the means.
  bool is_dense;  ///< It takes the lossless all-reduce, from value `dense_at` on.
  bool rounds_sum, nesterov, accumulates, masks;
  float gradient_factor, momentum_factor, residual_factor, mean_factor;
  Address residual, momentum, next_momentum;
  double clip_limit;   ///< or 0
  double spike_limit;  ///< Above this norm, the state is first copied to the reserve.
  u64 dense_at;
  Section section;
};

/// What the host learns of a tensor. The kernels write it to pinned memory.
struct TensorFinding {
  double squares, mean_squares;
  Address copy;  ///< of the residual, which the momentum follows
  bool is_refused;
  bool mean_overflows;
};

/// What the launches of one attempt pass on about a tensor. It is zero at first.
struct Progress {
  Address copy;
  float clip_factor;
  u32 threshold;  ///< the digits so far of the least magnitude that is selected
  u32 wanted;     ///< how many of the values that share them
  u32 bins[kBins];
};

/// A tensor's runs are the leaves of a tree with 32 branches, which has fewer than two nodes for
/// each. It is zero at first.
struct Node {
  double squares;
  u64 counts;  ///< the values above the threshold, and in the upper half those at it
  u32 arrived;
};

/// Memory for the state before a spike. Its first word counts the floats that have been asked for.
struct Reserve {
  Address address;
  u64 capacity;
};

struct Launch {
  Address rows{};
  u32 tensors{};
  DType coded = DType::f32;  ///< The method sees the values in this.
  float loss_scale{};        ///< or 0
  float factor{};            ///< of the means
  bool refuses_exact{};
  u32 serial{};
  u32 party{}, parties{};
  Address messages{};  ///< one for each party
  u64 message_bytes{};
  Address progress{}, nodes{};
  Address tops{};  ///< the largest magnitude of each line of the residuals, rounded up to 16 bits
  Address dense{}, lacks{};
  Reserve reserve{};
  Address findings{};
  Address obstacles{};  ///< It is pinned, and gets those of each party.
};

/// to = own_factor * own + other_factor * other, as feedback::DeviceMemory::Blend.
struct BlendRow {
  u32 first_run, count;
  Address to, own, other;
  float own_factor, other_factor;
  bool adds;
};

struct BlendLaunch {
  static constexpr u32 kMostRows = 512;
  u32 count;
  BlendRow rows[kMostRows];
};

}  // namespace gradwire::device::sparse
