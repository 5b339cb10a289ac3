// Turns a model's buckets into collectives, by the spec: lossless, cast first, or lossy.
#pragma once

#include <memory>

#include "mpi/averager/weighting.h"
#include "mpi/collectives/allreduce_plan.h"
#include "training/host/method.h"

namespace gradwire::mpi {

class Reducer {
 public:
  /// The method must outlive it.
  explicit Reducer(const training::host::TrainingMethod& method)
      : method_(&method), spec_(&method.spec()), layout_(&method.layout()) {}

  /// It is null unless the spec is lossy.
  training::host::LossyMeans* lossy() const noexcept { return method_->lossy(); }
  /// What the ranks compare of it holds for all. It is null if no bucket is lossy.
  const LossyBucket* any_lossy_bucket() const;

  /// Plans the buckets' all-reduces.
  void connect(const Communicator& communicator);
  Coding coding() const;
  /// Returns how a step is exchanged.
  Algorithm algorithm(bool codes) const { return plans_.front().algorithm(codes); }

  /// Returns how many bytes a bucket's copies take until its collective is destroyed.
  std::size_t copied_bytes(std::size_t index) const;
  /// Returns the collective that averages a bucket of the buffer. `is_used` tells by parameter
  /// whether this rank has used it.
  std::unique_ptr<Collective> start(Context& context, std::size_t index,
                                    std::span<std::uint8_t> buffer,
                                    std::span<const std::uint8_t> is_used,
                                    const training::host::Weighting& weighting, bool codes);
  /// Once that is done, this leaves the mean in the buffer. It is multiplied by `factor`, unless it
  /// comes from error feedback.
  void end(std::size_t index, std::span<std::uint8_t> buffer, double factor) const;
  /// Returns the options that average a bucket losslessly, whatever the spec is.
  Options lossless_options(const training::host::Bucket& bucket) const;

 private:
  /// Returns the dtype in which a bucket travels.
  DType sent_dtype(const training::host::Bucket& bucket) const;
  bool is_lossy(std::size_t index) const { return lossy() != nullptr && lossy()->takes(index); }

  const training::host::TrainingMethod* method_;
  const training::TrainingSpec* spec_;
  const training::host::Layout* layout_;
  std::vector<AllreducePlan> plans_;  ///< These are by bucket.
};

}  // namespace gradwire::mpi
