// What every kernel of dgc and topk does with its run: find it, read and write its lines, and learn
// whether it is the last of its tensor.
#pragma once

#include <cmath>

#include "device/sparse/launches.h"

namespace gradwire::device::sparse {

inline constexpr u32 kInfinityBits = 0x7f800000;
/// A lane loads the values of so many lines before it uses the first.
inline constexpr u32 kBatch = 8;

struct NoMemory {};

GRADWIRE_DEVICE u32 magnitude(float value) { return simt::as_bits(value) & 0x7fffffffU; }
GRADWIRE_DEVICE bool is_finite(float value) { return magnitude(value) < kInfinityBits; }
GRADWIRE_DEVICE u32 lowest_one(u32 bits) { return simt::bit_width(bits & (0 - bits)) - 1; }

/// As feedback::flushed.
GRADWIRE_DEVICE float flushed(float value) {
  return magnitude(value) < magnitude(0x1p-110F) ? 0 : value;
}

GRADWIRE_DEVICE u16 to_half(float value, DType dtype) {
  return static_cast<u16>(dtype == DType::bf16 ? simt::to_bf16_pair(value, 0)
                                               : simt::to_f16_pair(value, 0));
}

GRADWIRE_DEVICE float from_half(u16 bits, DType dtype) {
  return dtype == DType::bf16 ? simt::as_float(u32{bits} << 16U) : simt::from_f16(bits);
}

/// What is too large becomes infinite.
GRADWIRE_DEVICE float cast(float value, DType dtype) {
  return dtype == DType::f32 ? value : from_half(to_half(value, dtype), dtype);
}

/// What is finite stays so, as in lossy::from_floats.
GRADWIRE_DEVICE float fitted(float value, DType dtype) {
  if (dtype == DType::f32) return value;
  const float largest = dtype == DType::bf16 ? 0x1.fep127F : 65504.0F;
  return cast(is_finite(value) ? larger(-largest, smaller(value, largest)) : value, dtype);
}

/// The lanes' sum, in the order of feedback::folded.
GRADWIRE_DEVICE double folded(double value) {
  GRADWIRE_DEVICE_UNROLL()
  for (u32 half = kLanes / 2; half > 0; half /= 2) {
    Pair bits = __builtin_bit_cast(Pair, value);
    for (u32& word : bits.words) word = simt::shuffle(word, simt::lane() ^ half);
    value += __builtin_bit_cast(double, bits);
  }
  return value;
}

/// The number of the row that has this block's run.
template <class AnyRow>
GRADWIRE_DEVICE u32 find_row(const AnyRow* rows, u32 count) {
  u32 first = 0;
  while (count > 1) {
    const u32 step = divide_up(count, kLanes);
    const u32 own = simt::lane() * step;
    const bool has_begun = own < count && rows[first + own].first_run <= simt::block();
    const u32 skipped = (simt::count_ones(simt::ballot(has_begun)) - 1) * step;
    first += skipped;
    count = smaller(step, count - skipped);
  }
  return first;
}

/// A lane's values of kBatch lines.
struct Lines {
  float values[kBatch];
};

/// A run's elements of any array. Those beyond its end read as zeros, and are not written.
struct Range {
  u32 first, count;

  template <class AnyRow>
  GRADWIRE_DEVICE static Range of(const AnyRow& row) {
    const u32 first = (simt::block() - row.first_run) * kRun;
    return {.first = first, .count = smaller(kRun, row.count - first)};
  }
  GRADWIRE_DEVICE static u32 index(u32 at, u32 line) { return at + line * kLanes + simt::lane(); }

  GRADWIRE_DEVICE Lines load(Elements from, u32 at) const {
    Lines lines{};
    if (from.address == 0) return lines;
    if (from.dtype == DType::f32) {
      const float* const floats = simt::at<float>(from.address) + first;
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kBatch; ++j)
        if (index(at, j) < count) lines.values[j] = floats[index(at, j)];
      return lines;
    }
    const u16* const halves = simt::at<u16>(from.address) + first;
    u16 bits[kBatch];
    GRADWIRE_DEVICE_UNROLL()
    for (u32 j = 0; j < kBatch; ++j) bits[j] = index(at, j) < count ? halves[index(at, j)] : 0;
    GRADWIRE_DEVICE_UNROLL()
    for (u32 j = 0; j < kBatch; ++j) lines.values[j] = from_half(bits[j], from.dtype);
    return lines;
  }

  GRADWIRE_DEVICE void store(Elements to, u32 at, const Lines& lines) const {
    GRADWIRE_DEVICE_UNROLL()
    for (u32 j = 0; j < kBatch; ++j) {
      if (index(at, j) >= count) continue;
      if (to.dtype == DType::f32) {
        simt::at<float>(to.address)[first + index(at, j)] = lines.values[j];
      } else {
        simt::at<u16>(to.address)[first + index(at, j)] = to_half(lines.values[j], to.dtype);
      }
    }
  }
};

GRADWIRE_DEVICE Elements floats_at(Address address) {
  return {.address = address, .dtype = DType::f32};
}

class Run {
 public:
  GRADWIRE_DEVICE explicit Run(const Launch& launch)
      : launch_(&launch),
        tensor_(find_row(simt::at<Row>(launch.rows), launch.tensors)),
        row_(simt::at<Row>(launch.rows)[tensor_]) {}

  GRADWIRE_DEVICE const Row& row() const { return row_; }
  GRADWIRE_DEVICE Range range() const { return Range::of(row_); }
  GRADWIRE_DEVICE u32 number() const { return simt::block() - row_.first_run; }
  GRADWIRE_DEVICE u32 runs() const { return (row_.count - 1) / kRun + 1; }
  GRADWIRE_DEVICE Node* leaves() const {
    return simt::at<Node>(launch_->nodes) + u64{2} * row_.first_run;
  }
  GRADWIRE_DEVICE u16* tops() const {
    return simt::at<u16>(launch_->tops) + u64{kLines} * simt::block();
  }
  GRADWIRE_DEVICE Progress& progress() const {
    return simt::at<Progress>(launch_->progress)[tensor_];
  }
  GRADWIRE_DEVICE TensorFinding& finding() const {
    return simt::at<TensorFinding>(launch_->findings)[tensor_];
  }
  GRADWIRE_DEVICE u32* message(u32 party) const {
    return simt::at<u32>(launch_->messages + party * launch_->message_bytes);
  }
  GRADWIRE_DEVICE MessageHeader& header(u32 party) const {
    return *reinterpret_cast<MessageHeader*>(message(party));
  }
  /// Tells whether there is a residual to work on.
  GRADWIRE_DEVICE bool selects() const {
    return !row_.is_exact && (header(launch_->party).obstacles & ~kSumOverflows) == 0;
  }

  /// What the method gets, as training::Pass::prepare makes it.
  GRADWIRE_DEVICE Lines prepared(u32 at) const {
    if (row_.has_overflowed) return {};
    Lines lines = range().load(row_.gradient, at);
    if (row_.carried.address != 0) {
      const Lines carried = range().load(row_.carried, at);
      GRADWIRE_DEVICE_UNROLL()
      for (u32 j = 0; j < kBatch; ++j)
        lines.values[j] = cast(lines.values[j] - carried.values[j], row_.gradient.dtype);
    }
    if (launch_->loss_scale != 0) {
      GRADWIRE_DEVICE_UNROLL()
      for (float& value : lines.values) value = cast(value / launch_->loss_scale, launch_->coded);
    }
    return lines;
  }

  /// True in one block of the tensor, which then sees what all have written. `squares` is this
  /// run's sum, and there becomes the tensor's. No block waits for another.
  GRADWIRE_DEVICE bool is_last(double& squares) const {
    Node* level = leaves();
    u32 own = number();
    for (u32 nodes = runs(); nodes > 1; level += nodes, nodes = divide_up(nodes, kLanes)) {
      Node* const group = level + own / kLanes * kLanes;
      const u32 members = smaller(kLanes, nodes - own / kLanes * kLanes);
      if (simt::lane() == 0) level[own].squares = squares;
      simt::fence();
      simt::sync();
      const u32 earlier = simt::lane() == 0 ? simt::atomic_add(&group->arrived, 1U) : 0;
      if (simt::shuffle(earlier, 0) + 1 < members) return false;
      simt::fence();
      if (simt::lane() == 0) group->arrived = 0;
      squares = folded(simt::lane() < members ? simt::fresh(group[simt::lane()].squares) : 0);
      own /= kLanes;
    }
    simt::fence();
    simt::sync();
    return true;
  }

 private:
  const Launch* launch_;
  u32 tensor_;
  Row row_;
};

}  // namespace gradwire::device::sparse
