// Notices two mistakes of a training loop that cause no error: it never ends a step, or it gives
// two tensors the same name.
#pragma once

#include <memory>
#include <set>
#include <string>
#include <unordered_map>

#include "exchange/lossy/work.h"

namespace gradwire::lossy {

class LoopMonitor {
 public:
  /// Each bucket owns one of these, so that the monitor can tell whether the bucket still exists.
  struct BucketToken {};

  /// Call it when an exchange of these tensors starts.
  void note_exchange(std::span<const exchange::LossyPart> tensors);
  /// Call it at the same time for each tensor of the bucket, even if another rank codes it.
  void note_bucket(TensorCoder& tensor, const std::shared_ptr<BucketToken>& bucket,
                   std::uint32_t index);
  void note_adjustment(const TensorCoder& tensor, const LossyAdjustment& adjustment);
  /// Call it when a step ends, and when the state of the tensors is replaced.
  void begin_step() noexcept;

  // Each of these is empty if the loop has not made the mistake.
  std::string_view unended_step_warning() const;
  const std::string& shared_name_warning() const noexcept { return shared_name_warning_; }

 private:
  struct TensorInStep {
    LossyAdjustment adjustment;
    // These describe the bucket that has exchanged the tensor last.
    std::weak_ptr<BucketToken> bucket;
    std::optional<std::uint32_t> index;
    std::uint64_t step = 0;
  };

  TensorInStep& record_of(const TensorCoder& tensor);

  /// The first tensor of each of this step's exchanges. A loop may create its buckets anew in every
  /// step, so they cannot keep this record themselves.
  std::set<const TensorCoder*> exchanged_;
  bool has_repeated_exchange_ = false;
  /// The records of earlier steps count as empty. They stay so that a step allocates none.
  std::unordered_map<const TensorCoder*, TensorInStep> tensors_;
  std::uint64_t step_ = 0;
  // These say whether a name has moved to another index within this step, and within the last one.
  bool has_moved_name_ = false;
  bool had_moved_name_ = false;
  /// It outlasts the step, because the gradients stay mixed and loops ask after `end_step`.
  std::string shared_name_warning_;
};

}  // namespace gradwire::lossy
