// Follows what the loop does with the means that it has got, and tells the averager.
#pragma once

#include "gradwire/hash.h"
#include "gradwire/libtorch/model.h"
#include "gradwire/libtorch/optimizer_state.h"
#include "gradwire/libtorch/stamp.h"

namespace gradwire::mpi::detail {

class Means {
 public:
  /// The tensors keep the values of the gradients alive.
  struct Seen {
    std::vector<SeenGradient> gradients;
    std::vector<torch::Tensor> tensors;
  };

  /// The arguments must outlive it.
  Means(const Model& model, Averager& averager)
      : parameters_(&model.parameters()),
        optimizers_(&model.optimizers()),
        averager_(&averager),
        records_(parameters_->size()) {}

  /// An exchange has left this parameter's gradient the same on all ranks.
  void note_delivered(std::size_t number) {
    Record& record = records_[number];
    record.stamp = Stamp(gradient_of(number));
    record.is_new = averager_->is_used(number) || record.is_new;
    ++record.passes;
    if (!averager_->is_awaited(number)) return;
    const auto [state, steps] = state_of(number);
    record.state = Stamp(state);
    record.steps = steps;
  }

  /// Tells whether the program has called the optimizer's own `step` since the last exchange. That
  /// advances the state's count, or scales the state and adds to it, whereas a restored state is
  /// new or is written once. A step that keeps no state leaves no sign.
  bool has_own_step(std::size_t number) const {
    const Record& record = records_[number];
    const auto [state, steps] = state_of(number);
    return record.passes > 0 && record.state.writes_to(state) >= (steps > record.steps ? 1 : 2);
  }

  /// Tells whether the program has written a gradient, other than by zeroing it.
  bool is_written(std::size_t number) const {
    const torch::Tensor& gradient = gradient_of(number);
    const Stamp& stamp = records_[number].stamp;
    if (!gradient.defined() || stamp.is_current(gradient)) return false;
    return !stamp.is_of(gradient) || gradient.any().item<bool>();
  }

  /// Returns a hash of those gradients that the program has written since an exchange, if there are
  /// any. A new mean that it edits in place, as in clipping, does not count.
  std::optional<std::uint64_t> hash_written(std::span<const std::size_t> numbers) const {
    std::optional<std::uint64_t> hash;
    for (const std::size_t number : numbers) {
      const Record& record = records_[number];
      if ((record.is_new && record.stamp.is_of(gradient_of(number))) || !is_written(number))
        continue;
      const torch::Tensor values = (*parameters_)[number].host_gradient();
      hash = 31 * (hash.value_or(0) + number) + xxh3_64(bytes_of(values));
    }
    return hash;
  }

  /// Returns what is left of the means that no step has taken. A tensor that has replaced a mean
  /// may differ between the ranks, so it is a new gradient.
  Seen left() const {
    Seen seen;
    for (std::size_t i = 0; i < records_.size(); ++i) {
      const Parameter& parameter = (*parameters_)[i];
      const Record& record = records_[i];
      if (!parameter.is_trained || !averager_->is_awaited(i) || parameter.has_changed()) continue;
      see(i, record.stamp.is_of(gradient_of(i)), seen);
      seen.gradients.back().has_stepped = has_own_step(i);
    }
    return seen;
  }

  /// It must come before a backward pass changes any gradient.
  void look() { averager_->note_seen_left(left().gradients); }

  /// Optimizers are about to step with these parameters' gradients.
  void note_applied(std::span<const std::size_t> numbers) {
    if (!averager_->is_lossy()) return;
    Seen seen;
    std::map<std::size_t, torch::Tensor> norms;
    for (const std::size_t number : numbers) {
      const torch::Tensor& gradient = gradient_of(number);
      // After a single pass, the values need not leave their device.
      if (records_[number].passes <= 1 && gradient.defined() && !gradient.is_cpu()) {
        const auto wide = gradient.is_complex() ? torch::kComplexDouble : torch::kDouble;
        norms.emplace(number, torch::linalg_vector_norm(gradient.detach(), 2, {}, false, wide));
      } else {
        see(number, gradient.defined(), seen);
      }
    }
    for (const auto& [number, norm] : norms)
      seen.gradients.push_back({.parameter = number, .norm = norm.item<double>()});
    averager_->note_seen_applied(seen.gradients);
  }

  /// They have stepped, so the gradients are the same on all ranks, whatever edits they have had.
  void note_stepped(std::span<const std::size_t> numbers) {
    for (const std::size_t number : numbers)
      records_[number] = {.stamp = Stamp(gradient_of(number))};
  }

  /// The means are gone.
  void forget() {
    for (Record& record : records_) record = {.passes = record.passes + 1};
  }

 private:
  // NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
  struct Record {
    Stamp stamp = {};        ///< It is of the gradient, when that was last the same on all ranks.
    Stamp state = {};        ///< It is of the optimizer's state at the time of the last exchange.
    std::int64_t steps = 0;  ///< That state had counted so many.
    unsigned passes = 0;     ///< So many have been exchanged since the last step.
    bool is_new = false;     ///< One of the passes has given a mean.
  };
  // NOLINTEND(readability-redundant-member-init)

  const torch::Tensor& gradient_of(std::size_t number) const {
    return (*parameters_)[number].weight.grad();
  }

  /// Returns a tensor to which each step of the weight's optimizer writes, and its count of steps,
  /// if it has them.
  std::pair<torch::Tensor, std::int64_t> state_of(std::size_t number) const {
    for (const torch::optim::Optimizer* optimizer : *optimizers_) {
      const auto& states = optimizer->state();
      const auto found = states.find((*parameters_)[number].weight.unsafeGetTensorImpl());
      if (found == states.end() || !found->second) continue;
      if (const StateFields fields(*found->second); !fields.tensors.empty())
        return {*fields.tensors.front().second, fields.step != nullptr ? *fields.step : 0};
    }
    return {};
  }

  void see(std::size_t number, bool exists, Seen& seen) const {
    seen.gradients.push_back({.parameter = number, .exists = exists});
    if (!exists) return;
    seen.tensors.push_back((*parameters_)[number].host_gradient());
    seen.gradients.back().values = bytes_of(seen.tensors.back());
  }

  const std::vector<Parameter>* parameters_;
  const std::vector<torch::optim::Optimizer*>* optimizers_;
  Averager* averager_;
  std::vector<Record> records_;
};

}  // namespace gradwire::mpi::detail
