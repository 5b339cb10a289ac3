// Calls back before and after autograd adds to a weight's `.grad()`.
#pragma once

#include <functional>
#include <memory>

#include <torch/csrc/autograd/function.h>
#include <torch/csrc/autograd/function_hook.h>
#include <torch/csrc/autograd/variable.h>

namespace gradwire::mpi::detail {

/// Unlike a tensor's own hooks, these follow all others, and `autograd::grad` does not run them.
class AccumulatorHooks {
 public:
  /// Its argument tells whether autograd has a gradient to add. A custom function may return none.
  using Callback = std::function<void(bool)>;

  /// The weight must be a leaf that requires a gradient.
  [[gnu::cold]] AccumulatorHooks(const at::Tensor& weight, Callback before, Callback after)
      : accumulator_(torch::autograd::impl::grad_accumulator(weight)),
        after_(accumulator_->add_post_hook(std::make_unique<After>(std::move(after)))),
        before_(add_before(std::move(before))) {}

  ~AccumulatorHooks() {
    accumulator_->del_post_hook(after_);
    std::erase_if(accumulator_->pre_hooks(),
                  [&](const auto& hook) { return hook.get() == before_; });
  }
  AccumulatorHooks(const AccumulatorHooks&) = delete;
  AccumulatorHooks& operator=(const AccumulatorHooks&) = delete;
  AccumulatorHooks(AccumulatorHooks&&) = delete;
  AccumulatorHooks& operator=(AccumulatorHooks&&) = delete;

  /// `torch::load` and a move to another device give a weight a new accumulator.
  bool are_on(const at::Tensor& weight) const {
    return torch::autograd::impl::try_get_grad_accumulator(weight) == accumulator_;
  }

 private:
  using List = torch::autograd::variable_list;

  struct Before : torch::autograd::FunctionPreHook {
    explicit Before(Callback callback) : call(std::move(callback)) {}
    List operator()(const List& gradients) override {
      call(gradients[0].defined());
      return gradients;
    }
    Callback call;
  };

  struct After : torch::autograd::FunctionPostHook {
    explicit After(Callback callback) : call(std::move(callback)) {}
    List operator()(const List& outputs, const List& gradients) override {
      call(gradients[0].defined());
      return outputs;
    }
    Callback call;
  };

  const torch::autograd::FunctionPreHook* add_before(Callback callback) {
    accumulator_->add_pre_hook(std::make_unique<Before>(std::move(callback)));
    return accumulator_->pre_hooks().back().get();
  }

  /// A weight does not keep its accumulator alive. The type of pointer depends on the release.
  decltype(torch::autograd::impl::grad_accumulator(at::Tensor())) accumulator_;
  std::uintptr_t after_;
  const torch::autograd::FunctionPreHook* before_;
};

}  // namespace gradwire::mpi::detail
