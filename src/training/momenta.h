// How a lossy method and the user's optimizer share each tensor's momentum.
//
// dgc and lgc apply momentum before they sparsify. They *take over* that of plain SGD, and turn
// their own off under any other optimizer that has one. Their result is then a velocity, about
// 1 / (1 - m) gradients. So it is delivered times 1 - m, the *mean's factor*, and the optimizer's
// step divides by that again. Under all other methods the optimizer keeps its momentum, which is
// shortened as delay.h describes.
#pragma once

#include "training/advice.h"
#include "training/history.h"
#include "training/tensors.h"

namespace gradwire::training {

/// What a front end knows of a parameter group's optimizer.
struct Optimizer {
  enum class Kind : std::uint8_t {
    sgd,         ///< It is PyTorch's SGD itself, whose momentum the method can take over.
    like_sgd,    ///< It is a subclass with the same step.
    adam,        ///< It has the step of Adam or AdamW.
    other,       ///< It applies `momentum` to the gradients, and cannot be adapted.
    unfamiliar,  ///< Its `momentum`, if that is known at all, may be meant for something else.
  };

  Kind kind = Kind::unfamiliar;
  std::string name;
  double momentum = 0;
  bool nesterov = false;
  bool has_betas = false;   ///< It is a variant of Adam.
  bool normalizes = false;  ///< Its steps do not become shorter with the gradient.
};

class Momenta {
 public:
  /// What a method applies in place of its own momentum. It is zero if that is turned off.
  struct Override {
    double momentum = 0;
    bool nesterov = false;
    friend bool operator==(const Override&, const Override&) = default;
  };

  /// What has been decided for a tensor.
  struct Choice {
    std::optional<Override> applied;
    bool has_none = false;  ///< The optimizer that stepped last has handed over no momentum.
  };

  Momenta(const Tensors& tensors, Advice& advice)
      : tensors_(&tensors), advice_(&advice), records_(tensors.size()) {}
  /// Takes what is known of the optimizers from an object for the same tensors.
  void inherit(const Momenta& other) { records_ = other.records_; }

  /// Takes an optimizer before its first step. Under Adam the method's momentum is then off from
  /// the start, and so never takes memory.
  void bind(std::size_t t, const Optimizer& optimizer);
  /// Decides who applies the momentum from the next pass on. Tells whether the method does.
  bool hand_over(std::size_t t, const Optimizer& optimizer);
  void turn_off(std::size_t t) { records_.at(t).applied = Override(); }
  Choice choice(std::size_t t) const {
    return {.applied = records_[t].applied, .has_none = records_[t].has_none};
  }
  /// Takes another rank's.
  void set_choice(std::size_t t, const Choice& choice) {
    records_.at(t).applied = choice.applied;
    records_[t].has_none = choice.has_none;
  }
  /// Tells whether a tensor has no momentum in any step, because of a bound Adam.
  bool is_under_adam(std::size_t t) const { return records_[t].bound == Bound::adam; }
  /// Tells whether a tensor would lose its momentum if it went past the method.
  bool needs_method(std::size_t t, bool has_saved_momentum) const;

  /// Tells the tensor's coder how to treat the pass that begins.
  void begin_tensor(std::size_t t, bool accumulates, bool may_be_undone);
  double mean_factor(std::size_t t) const { return records_[t].mean_factor; }

  /// Takes the delays of the step that ends.
  void set_delays(std::span<const LossyDelay> delays);
  /// Returns the steps by which this optimizer is to shorten a tensor's momentum. It warns of a
  /// long delay that is not compensated.
  double delay_to_compensate(std::size_t t, const Optimizer& optimizer) const;

  void save(History& history) const;
  /// What a bound Adam has turned off stays off, unless the checkpoint says otherwise.
  void load(const History& history);

 private:
  enum class Bound : std::uint8_t { no_momentum, momentum, adam };
  struct Record {
    std::optional<Override> applied;
    Bound bound = Bound::no_momentum;
    bool has_none = false;
    double mean_factor = 1;
    double delay = 0;
    bool compensates = false;
  };

  /// It is null unless the tensor's method can apply momentum.
  const feedback::FeedbackOptions* method_of(std::size_t t) const;

  const Tensors* tensors_;
  Advice* advice_;
  std::vector<Record> records_;
};

}  // namespace gradwire::training
