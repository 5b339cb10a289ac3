// Turns a model's buckets into all-reduces, by the spec: lossless, cast first, or lossy.
#pragma once

#include <memory>

#include "base/bytes.h"
#include "mpi/averager/half_overflows.h"
#include "mpi/averager/lossy_means.h"
#include "mpi/call.h"
#include "training/spec.h"

namespace gradwire::mpi {

class Reducer {
 public:
  /// The arguments must outlive it. Under a lossy spec, `set_lossy` must follow.
  Reducer(const training::TrainingSpec& spec, const Layout& layout)
      : spec_(&spec), layout_(&layout) {}

  /// It is null unless the spec is lossy.
  LossyMeans* lossy() const noexcept { return lossy_.get(); }
  void set_lossy(std::unique_ptr<LossyMeans> lossy) noexcept { lossy_ = std::move(lossy); }

  /// Returns the call that averages a bucket of the buffer. One runs at a time. `is_used` tells by
  /// parameter whether this rank has used it.
  Call begin(std::size_t index, std::span<std::uint8_t> buffer,
             std::span<const std::uint8_t> is_used, const Weighting& weighting);
  /// Returns what this rank has found in the step, as flags, once it has coded the last bucket.
  std::uint32_t findings(std::size_t last) const { return lossy_ ? lossy_->findings(last) : 0; }
  /// After that call has succeeded, this tells whether a further one must follow; see
  /// HalfOverflows.
  bool needs_repair(std::size_t index, std::span<std::uint8_t> buffer);
  Call begin_repair(std::size_t index, std::span<std::uint8_t> buffer, const Weighting& weighting);
  void end_repair(std::size_t index, std::span<std::uint8_t> buffer);
  /// After those calls, this leaves the mean in the buffer. It is multiplied by `factor`, unless it
  /// comes from error feedback.
  void end(std::size_t index, std::span<std::uint8_t> buffer, double factor) const;
  /// Returns the call that averages a bucket losslessly, whatever the spec is.
  Call lossless_call(const Bucket& bucket, DType dtype, void* data) const;

 private:
  /// Returns the dtype in which a bucket travels.
  DType sent_dtype(const Bucket& bucket) const;
  std::span<std::uint8_t> sent_values(const Bucket& bucket, std::span<std::uint8_t> buffer);
  bool is_lossy(std::size_t index) const { return lossy_ && lossy_->takes(index); }

  const training::TrainingSpec* spec_;
  const Layout* layout_;
  std::unique_ptr<LossyMeans> lossy_;
  /// This holds the current bucket under a cast, and the unweighted gradients of an f16 bucket.
  Bytes copy_;
  HalfOverflows overflows_;
};

}  // namespace gradwire::mpi
