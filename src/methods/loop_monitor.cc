#include "methods/loop_monitor.h"

#include <utility>

#include "base/fail.h"

namespace gradwire::lossy {

void LoopMonitor::note_exchange(std::span<const exchange::LossyPart> tensors) {
  if (tensors.empty()) return;
  if (!exchanged_.insert(tensors.front().coder).second) has_repeated_exchange_ = true;
}

void LoopMonitor::note_bucket(TensorCoder& tensor, const std::shared_ptr<BucketToken>& bucket,
                              std::uint32_t index) {
  // Tensors without a state have nothing to mix.
  if (!tensor.has_feedback() && !tensor.pipeline().server_feedback &&
      tensor.method_state() == nullptr)
    return;
  TensorInStep& record = record_of(tensor);
  const auto earlier_bucket = std::exchange(record.bucket, bucket).lock();
  const auto earlier_index = std::exchange(record.index, index);
  if (!earlier_index || earlier_bucket == bucket || record.adjustment.accumulates) return;
  if (!earlier_bucket) {
    // Between micro-batches, a loop may create a bucket anew or regroup its tensors. But a name
    // that moves in step after step belongs to several short-lived buckets.
    if (*earlier_index == index) return;
    has_moved_name_ = true;
    if (!had_moved_name_) return;
  }
  if (!shared_name_warning_.empty()) return;
  shared_name_warning_ = formatted(
      "two buckets, with the indices {} and {}, exchanged a tensor named '{}' in one step. Tensors "
      "with the same name share their state, which can mix their gradients. Give each tensor its "
      "own name. For a further micro-batch, use the same bucket or set "
      "LossyAdjustment::accumulates",
      *earlier_index, index, tensor.name());
}

void LoopMonitor::note_adjustment(const TensorCoder& tensor, const LossyAdjustment& adjustment) {
  record_of(tensor).adjustment = adjustment;
}

LoopMonitor::TensorInStep& LoopMonitor::record_of(const TensorCoder& tensor) {
  TensorInStep& record = tensors_[&tensor];
  if (record.step != step_) record = TensorInStep();
  record.step = step_;
  return record;
}

void LoopMonitor::begin_step() noexcept {
  ++step_;
  had_moved_name_ = std::exchange(has_moved_name_, false);
  exchanged_.clear();
  has_repeated_exchange_ = false;
}

std::string_view LoopMonitor::unended_step_warning() const {
  if (!has_repeated_exchange_) return {};
  return "a tensor was exchanged twice in one step. Call LossyState::end_step after the last "
         "bucket of every step; otherwise a warm-up never ends and random draws repeat";
}

}  // namespace gradwire::lossy
