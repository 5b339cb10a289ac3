// A lossy method's state, buckets and loop for a whole model, which has a single LocalGroup.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "training/host/observer.h"
#include "training/spec.h"

namespace gradwire::training::host {

/// It turns the plain mean over the ranks into the mean over their samples.
struct Weighting {
  /// This rank's gradients are multiplied by it before they are sent, so residuals keep the unit of
  /// the means. With 0 they are replaced by zeros, whatever they are.
  double factor = 1;
  bool is_even = true;  ///< No rank has a factor above 1. All ranks know that alike.
};

/// Returns the numbers of the parameters that a lossy method takes. It leaves f64 alone.
std::vector<std::size_t> lossy_parameters(const Layout& layout);
std::vector<LossyTensor> tensors_of(const Layout& layout, std::span<const std::size_t> parameters);

class LossyMeans {
 public:
  /// The group has a coder for each of `lossy_parameters`. The layout and the advice must outlive
  /// it.
  LossyMeans(const TrainingSpec& spec, const Layout& layout, LocalGroup group, Advice& advice);

  LossyState& state() noexcept { return state_; }
  const LocalGroup& group() const noexcept { return group_; }
  /// These are the numbers of the loop's tensors in the layout.
  const std::vector<std::size_t>& parameters() const noexcept { return parameters_; }
  Loop& loop() noexcept { return loop_; }
  Observer& observer() noexcept { return observer_; }

  void begin_step(std::optional<double> loss_scale);
  bool takes(std::size_t bucket) const { return buckets_.contains(bucket); }
  // NOLINTNEXTLINE(*-optional-access): the constructor sets it
  LossyBucket& bucket(std::size_t index) { return buckets_.at(index).bucket.value(); }
  /// Returns the values that such a bucket averages. Without a loss scale, it throws
  /// invalid_argument for a gradient that is not finite and that the method would pass on without
  /// looking at it.
  std::span<std::uint8_t> begin_bucket(std::size_t index, std::span<std::uint8_t> buffer,
                                       std::span<const std::uint8_t> is_used,
                                       const Weighting& weighting);
  /// See Reducer::end.
  void end_bucket(std::size_t index, std::span<std::uint8_t> buffer, double factor);
  /// In place of these two, for a device that prepares and restores the bucket itself. The second
  /// may be called again, once the norms of all the bucket's means are known.
  const LossyBucket& begin_on_device(std::size_t index, std::span<const std::uint8_t> is_used);
  void end_on_device(std::size_t index, std::span<const double> norms, bool overflows);
  std::optional<double> loss_scale() const noexcept { return pass_.loss_scale(); }
  /// Returns what this rank has found in the step's buckets, as flags.
  std::uint32_t findings() const;
  /// Ends a step whose exchanges have succeeded. Returns why it fails nevertheless, if it does. A
  /// buffer on a device is passed as an empty one, and the caller marks an overflow there.
  std::optional<Error> commit(std::uint32_t findings, const std::vector<bool>& is_used,
                              std::span<std::uint8_t> buffer);
  /// Ends a failed step, and takes it back.
  void fail_step(const Vote& vote = {});
  /// Tells whether the last step's means are NaN, because a scaled gradient was not finite.
  bool has_overflowed() const noexcept { return pass_.overflows(); }
  /// Tells whether the last means are finite. A loop skips the others without asking for settings.
  bool has_finite_means() const noexcept { return !pass_.overflows() && !has_passed_nan_; }

  // These compare states that have been loaded.
  /// Returns what all ranks must share.
  std::string describe() const;
  /// Throws invalid_argument on all ranks unless they are from one run. `gather` is a collective
  /// that returns each rank's number.
  void check_same_run(const std::function<std::vector<std::uint64_t>(std::uint64_t)>& gather);

 private:
  struct Coded {
    Numbers tensors;
    LocalGroup group;
    std::optional<LossyBucket> bucket;
    DType dtype = DType::f32;  ///< The method sees the values in this.
    Bytes widened;  ///< It has them during the exchange, unless that is the bucket's own dtype.
  };

  /// Makes the bucket anew if its dtype changes.
  void set_dtype(std::size_t index, DType dtype);
  void begin_tensors(std::size_t index, std::span<const std::uint8_t> is_used);
  void check_finite(const Bucket& bucket, std::size_t parameter, Elements values) const;
  Elements values_of(std::size_t index, std::span<std::uint8_t> buffer);
  /// Takes the result of `values_of` for the parameter's bucket.
  double norm_in(Elements values, const Bucket& bucket, std::size_t parameter) const;

  const Layout* layout_;
  LocalGroup group_;
  std::vector<std::size_t> parameters_;
  LossyState state_;
  std::map<std::size_t, Coded> buckets_;
  Loop loop_;
  Observer observer_;
  bool has_state_;
  // These describe the current step.
  Pass pass_;
  bool has_passed_nan_ = false;
};

}  // namespace gradwire::training::host
