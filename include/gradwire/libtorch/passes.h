// Moves gradients from autograd to the averager's buffer as soon as they are complete, and back.
//
// Usually a pass adds to a weight's gradient once. Layers that recompute themselves in nested
// passes may do so several times, and custom functions may write to it. So the first pass that
// reaches a weight only counts its gradients, and later ones send it after as many.
#pragma once

#include <limits>
#include <mutex>

#include <ATen/MemoryOverlap.h>
#include <c10/util/ScopeExit.h>
#include <torch/csrc/autograd/graph_task.h>
#include <torch/utils.h>

#include "gradwire/libtorch/accumulator_hooks.h"
#include "gradwire/libtorch/gradient_buffer.h"
#include "gradwire/libtorch/means.h"

namespace gradwire::mpi::detail {

class Passes {
 public:
  /// The arguments must outlive it.
  Passes(const Model& model, Averager& averager, Means& means)
      : parameters_(&model.parameters()),
        averager_(&averager),
        means_(&means),
        buffer_(model.parameters(), averager, model.allocate_gradients(averager)),
        records_(parameters_->size()) {
    renew_hooks();
  }
  ~Passes() = default;
  Passes(const Passes&) = delete;
  Passes& operator=(const Passes&) = delete;
  Passes(Passes&&) = delete;
  Passes& operator=(Passes&&) = delete;

  /// Returns the buffer for a step. Only the gradients to which that step adds are still in it.
  FlatBuffer buffer_for_step() {
    for (std::size_t i = 0; i < records_.size(); ++i)
      if (!buffer_.holds(i, gradient_of(i))) buffer_.vacate(i);
    return buffer_.bytes();
  }

  /// Returns the buffer once no tensor is in it.
  FlatBuffer vacant_buffer() {
    for (std::size_t i = 0; i < records_.size(); ++i) buffer_.vacate(i);
    return buffer_.bytes();
  }

  /// Hooks the weights whose accumulators are new.
  void renew_hooks() {
    for (std::size_t i = 0; i < records_.size(); ++i) {
      const Parameter& parameter = (*parameters_)[i];
      const torch::Tensor& weight = parameter.weight;
      Record& record = records_[i];
      if (!parameter.is_trained || !weight.requires_grad() || !weight.is_leaf()) continue;
      if (record.hooks && record.hooks->are_on(weight)) continue;
      record.is_touched |= means_->is_written(i);  // A pass may have gone unseen.
      record.hooks = std::make_unique<AccumulatorHooks>(
          weight, [this](bool is_new) { is_new ? precede() : void(); },
          [this, i](bool is_new) { is_new ? arrive(i) : void(); });
    }
  }

  /// Tells whether a plain pass has left a gradient since the last exchange.
  bool has_local_gradients() const {
    for (std::size_t i = 0; i < records_.size(); ++i)
      if (records_[i].is_touched && gradient_of(i).defined()) return true;
    return false;
  }

  /// Runs the pass of a step that has begun, if there is a loss, and hands over all gradients.
  void run(const torch::Tensor& loss, const BackwardOptions& options) {
    has_samples_ = options.samples != std::uint64_t{0};
    find_homes(/*is_pass=*/loss.defined() || !has_samples_);
    if (loss.defined() && has_samples_) {
      is_in_pass_ = true;
      const auto leave = c10::make_scope_exit([&] { is_in_pass_ = false; });
      loss.backward({}, options.retain_graph);
    }
    learn();
    // The averager orders its buckets as their gradients become ready.
    for (const std::size_t number : arrivals_) send(number);
    for (std::size_t i = 0; i < records_.size(); ++i)
      if ((*parameters_)[i].is_trained) send(i);
  }

  /// Makes the means of a successful step the gradients.
  void deliver() {
    for (std::size_t i = 0; i < records_.size(); ++i) {
      if (!(*parameters_)[i].is_trained) continue;
      gradient_of(i) = averager_->is_used(i) ? mean_of(i) : records_[i].pass.unused;
      means_->note_delivered(i);
    }
    forget();
  }

  void clear_gradients() {
    for (std::size_t i = 0; i < records_.size(); ++i) gradient_of(i) = torch::Tensor();
    forget();
  }

 private:
  /// A gradient that waits for so many others is sent at the end of the pass.
  static constexpr unsigned kUncountable = std::numeric_limits<unsigned>::max();

  struct Record {
    std::unique_ptr<AccumulatorHooks> hooks;
    unsigned expected = 0;    ///< No pass has brought more gradients.
    bool is_touched = false;  ///< A pass has reached it since the last exchange.
    struct Pass {
      unsigned arrived = 0;
      Stamp waiting;  ///< It is of the gradient after the last arrival.
      bool is_sent = false;
      torch::Tensor unused;  ///< This gradient is put back if no rank uses the parameter.
      torch::Tensor home;    ///< This gradient takes the mean, and stays `.grad()`.
    } pass;
  };

  torch::Tensor& gradient_of(std::size_t number) const {
    return (*parameters_)[number].weight.mutable_grad();
  }

  /// As under DDP, a `.grad()` that the program shares gets the mean in place. It may be a view of
  /// a flat tensor, through which the loop clears and clips. Without a pass, a tensor that the
  /// program has only assigned stays unchanged.
  void find_homes(bool is_pass) {
    for (std::size_t i = 0; i < records_.size(); ++i) {
      const torch::Tensor& gradient = gradient_of(i);
      if (!gradient.defined() || gradient.layout() != torch::kStrided || gradient.requires_grad() ||
          at::has_internal_overlap(gradient) == at::MemOverlap::Yes)
        continue;
      const bool is_shared = gradient.use_count() > 1 || gradient.storage().use_count() > 1;
      const bool is_in_use = is_pass || records_[i].is_touched || gradient.is_view();
      if (buffer_.holds(i, gradient) || (is_shared && is_in_use)) records_[i].pass.home = gradient;
    }
  }

  torch::Tensor mean_of(std::size_t number) {
    const torch::Tensor& home = records_[number].pass.home;
    if (!home.defined()) return buffer_.part(number).to((*parameters_)[number].weight.device());
    return buffer_.holds(number, home) ? home : home.copy_(buffer_.part(number));
  }

  void forget() {
    arrivals_.clear();
    for (Record& record : records_) {
      record.is_touched = false;
      record.pass = {};
    }
  }

  void precede() {
    const std::scoped_lock lock(mutex_);
    const int pass = torch::autograd::get_current_graph_task_id();
    if (!is_in_pass_ && std::exchange(looked_in_, pass) != pass) means_->look();
  }

  void arrive(std::size_t number) {
    const std::scoped_lock lock(mutex_);
    Record& record = records_[number];
    torch::Tensor& gradient = gradient_of(number);
    if (!gradient.defined()) return;
    record.is_touched = true;
    if (!is_in_pass_) return;
    if (++record.pass.arrived == record.expected) send(number);
    if (record.pass.is_sent) return;
    if (record.pass.arrived > 1) std::erase(arrivals_, number);
    arrivals_.push_back(number);
    // It waits in the buffer, so that autograd's memory is freed.
    if (gradient.is_cpu() && !gradient.is_same(record.pass.home))
      gradient = store(number, gradient);
    record.pass.waiting = Stamp(gradient);
  }

  /// Throws if a gradient has grown after it was sent. The next pass will wait for it.
  void learn() {
    std::optional<std::size_t> late;
    for (std::size_t i = 0; i < records_.size(); ++i) {
      Record& record = records_[i];
      if (record.pass.arrived == 0) continue;
      const bool is_late = record.pass.is_sent && gradient_of(i).defined();
      const bool is_written = record.pass.is_sent
                                  ? is_late && record.pass.arrived == record.expected
                                  : !record.pass.waiting.is_current(gradient_of(i));
      record.expected = is_written ? kUncountable : std::max(record.expected, record.pass.arrived);
      if (is_late) late = i;
    }
    TORCH_CHECK(!late, (*parameters_)[*late].name,
                " has got more gradients than in any earlier pass, as from a nested call of "
                "backward(); later passes will wait for them");
  }

  torch::Tensor store(std::size_t number, const torch::Tensor& gradient) {
    const torch::NoGradGuard no_grad;
    const Parameter& parameter = (*parameters_)[number];
    TORCH_CHECK(!gradient.defined() || gradient.scalar_type() == parameter.dtype, parameter.name,
                " has a gradient in ", gradient.scalar_type(), " instead of ", parameter.dtype,
                "; call set_grad_dtype before you make DataParallel");
    if (buffer_.holds(number, gradient)) return gradient;
    buffer_.vacate(number);
    torch::Tensor part = buffer_.part(number);
    if (!gradient.defined()) {
      part.zero_();
    } else if (gradient.layout() != torch::kStrided) {
      part.copy_(gradient.to_dense());
    } else {
      part.copy_(gradient);
    }
    return part;
  }

  void send(std::size_t number) {
    Record& record = records_[number];
    if (std::exchange(record.pass.is_sent, true)) return;
    const bool is_local = record.is_touched || means_->is_written(number);
    const torch::Tensor gradient = std::exchange(gradient_of(number), {});
    if (!gradient.is_same(record.pass.home)) record.pass.home = torch::Tensor();
    if (gradient.defined() && !is_local) {
      record.pass.unused = gradient;
      buffer_.vacate(number);
    }
    note_write(store(number, gradient));  // The averager writes through a pointer.
    averager_->ready(number, gradient.defined() && is_local && has_samples_);
  }

  const std::vector<Parameter>* parameters_;
  Averager* averager_;
  Means* means_;
  GradientBuffer buffer_;
  std::vector<Record> records_;

  /// Autograd has a thread for each device, so hooks may run at the same time.
  std::mutex mutex_;
  bool is_in_pass_ = false;
  bool has_samples_ = true;
  int looked_in_ = -1;                 ///< This plain pass has been preceded by a look.
  std::vector<std::size_t> arrivals_;  ///< These parameters have had to wait in this pass.
};

}  // namespace gradwire::mpi::detail
