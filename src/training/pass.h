// Brings the buckets of one backward pass into the form that a lossy method takes, and back.
//
// Error feedback assumes that each gradient is compressed once, and always in the same unit. But
// a bucket may still hold the means of earlier micro-batches, and a loss scale changes. So those
// means are subtracted and the scale is removed before the exchange, and both return after it.
#pragma once

#include <map>
#include <optional>

#include "base/bytes.h"
#include "gradwire/dtype.h"

namespace gradwire::training {

/// The tensors that accumulate, and for each whether an earlier pass of the step has overflowed.
using Accumulating = std::map<std::size_t, bool>;

/// Values in host memory.
struct Elements {
  DType dtype;
  std::span<std::uint8_t> bytes;
};

/// The mean of a tensor's earlier micro-batches, which its gradient includes.
struct Carried {
  std::size_t tensor;
  std::size_t first;  ///< element of the bucket
  DType dtype;
  ByteSpan bytes;
};

class Pass {
 public:
  Pass() = default;
  /// With a loss scale, what is not finite skips the step instead of failing it.
  Pass(Accumulating accumulating, std::optional<double> loss_scale)
      : accumulating_(std::move(accumulating)), loss_scale_(loss_scale) {}

  const Accumulating& accumulating() const noexcept { return accumulating_; }
  std::optional<double> loss_scale() const noexcept { return loss_scale_; }
  bool overflows() const noexcept { return overflows_; }
  /// For an overflow that was found elsewhere, or on another rank.
  void note_overflow() noexcept { overflows_ = true; }

  /// f16 becomes f32, where it neither underflows without its scale nor overflows with a weight.
  DType coded_dtype(DType dtype, bool is_weighted = false) const noexcept {
    return dtype == DType::f16 && (loss_scale_ || is_weighted) ? DType::f32 : dtype;
  }
  /// Writes what the method gets, times `weight`, or zeros if that is 0 or the bucket overflows.
  /// `values` has `coded_dtype`, and is the bucket's own memory if the dtypes are equal.
  void prepare(Elements bucket, std::span<const Carried> carried, Elements values,
               double weight = 1);
  /// Reverses that for the means. Both may begin at the same address.
  void restore(Elements means, std::span<const Carried> carried, Elements bucket);

 private:
  Accumulating accumulating_;
  std::optional<double> loss_scale_;
  bool overflows_ = false;
};

}  // namespace gradwire::training
