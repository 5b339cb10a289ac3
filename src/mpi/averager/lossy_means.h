// A lossy method's state and buckets for a whole model, which has a single LocalGroup.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "mpi/averager/layout.h"

namespace gradwire::mpi {

/// Returns the numbers of the parameters that a lossy method takes. It leaves f64 alone.
std::vector<std::size_t> lossy_parameters(const Layout& layout);
std::vector<LossyTensor> tensors_of(const Layout& layout, std::span<const std::size_t> parameters);

class LossyMeans {
 public:
  /// The group has a coder for each of `lossy_parameters`. The layout must outlive this object.
  LossyMeans(const std::string& spec, const Layout& layout, LocalGroup group);

  LossyState& state() noexcept { return state_; }
  const LossyState& state() const noexcept { return state_; }
  const LocalGroup& group() const noexcept { return group_; }
  const std::vector<std::size_t>& parameters() const noexcept { return parameters_; }
  /// Returns null for a bucket that the method does not take.
  LossyBucket* bucket(std::size_t index);

  /// Sets up one parameter for this step, before its bucket is exchanged. Throws invalid_argument
  /// for a gradient that is not finite and that the method would pass on without looking at it.
  void prepare(std::size_t parameter, const LossyAdjustment& adjustment,
               std::span<const std::uint8_t> gradient);
  /// Ends a successful step, and returns the delays by parameter.
  std::vector<std::optional<LossyDelay>> commit(const std::vector<bool>& is_used);
  /// Ends a failed step. What the method has sent stays in the residuals.
  void discard();

 private:
  const Layout* layout_;
  LocalGroup group_;
  std::vector<std::size_t> parameters_;
  LossyState state_;
  std::map<std::size_t, LossyBucket> buckets_;
};

}  // namespace gradwire::mpi
