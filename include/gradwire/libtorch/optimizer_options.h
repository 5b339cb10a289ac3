// Reads LibTorch's optimizers for the averager.
#pragma once

#include "gradwire/detail/averager.h"
#include "gradwire/libtorch/optimizer_state.h"

namespace gradwire::mpi::detail {

/// A subclass may have a step of its own.
inline bool is_adaptable(const torch::optim::Optimizer& optimizer) {
  const std::type_info& type = typeid(optimizer);
  return type == typeid(torch::optim::SGD) || type == typeid(torch::optim::Adam) ||
         type == typeid(torch::optim::AdamW);
}

template <typename State>
const State* state_of(const torch::optim::Optimizer& optimizer, const torch::Tensor& weight) {
  const auto found = optimizer.state().find(weight.unsafeGetTensorImpl());
  if (found == optimizer.state().end()) return nullptr;
  return dynamic_cast<const State*>(found->second.get());
}

inline std::int64_t adam_steps_of(const torch::optim::Optimizer& optimizer,
                                  const torch::Tensor& weight) {
  namespace optim = torch::optim;
  if (const auto* adam = state_of<optim::AdamParamState>(optimizer, weight)) return adam->step();
  const auto* adamw = state_of<optim::AdamWParamState>(optimizer, weight);
  return adamw != nullptr ? adamw->step() : 0;
}

inline OptimizerSettings settings_of(const torch::optim::Optimizer& optimizer,
                                     const torch::optim::OptimizerOptions& options,
                                     const torch::Tensor& weight) {
  namespace optim = torch::optim;
  const auto other = [&](std::optional<double> momentum) -> OptimizerSettings {
    return OtherOptimizer{.name = type_of(optimizer), .momentum = momentum};
  };
  const auto with_betas = [&](const auto& own) -> OptimizerSettings {
    const auto& [beta1, beta2] = own.betas();
    if (!is_adaptable(optimizer)) return other(beta1);
    return AdamSettings{.beta1 = beta1, .beta2 = beta2, .steps = adam_steps_of(optimizer, weight)};
  };
  if (const auto* sgd = dynamic_cast<const optim::SGDOptions*>(&options)) {
    if (!is_adaptable(optimizer)) return other(sgd->momentum());
    return SgdSettings{
        .momentum = sgd->momentum(),
        .dampening = sgd->dampening(),
        .nesterov = sgd->nesterov(),
        .has_stepped = state_of<optim::SGDParamState>(optimizer, weight) != nullptr,
    };
  }
  if (const auto* adam = dynamic_cast<const optim::AdamOptions*>(&options))
    return with_betas(*adam);
  if (const auto* adamw = dynamic_cast<const optim::AdamWOptions*>(&options))
    return with_betas(*adamw);
  if (const auto* rms = dynamic_cast<const optim::RMSpropOptions*>(&options))
    return other(rms->momentum());
  if (dynamic_cast<const optim::AdagradOptions*>(&options) != nullptr) return other(0);
  return other(std::nullopt);
}

/// Calls `add` with the name of each option of LibTorch's elementwise optimizers, and a reference
/// to it.
inline void visit_options(torch::optim::OptimizerOptions& options, const auto& add) {
  namespace optim = torch::optim;
  const auto add_adam = [&](auto& own) {
    add("lr", own.lr());
    add("beta1", std::get<0>(own.betas()));
    add("beta2", std::get<1>(own.betas()));
    add("eps", own.eps());
    add("weight_decay", own.weight_decay());
    add("amsgrad", own.amsgrad());
  };
  if (auto* sgd = dynamic_cast<optim::SGDOptions*>(&options)) {
    add("lr", sgd->lr());
    add("momentum", sgd->momentum());
    add("dampening", sgd->dampening());
    add("weight_decay", sgd->weight_decay());
    add("nesterov", sgd->nesterov());
  } else if (auto* adam = dynamic_cast<optim::AdamOptions*>(&options)) {
    add_adam(*adam);
  } else if (auto* adamw = dynamic_cast<optim::AdamWOptions*>(&options)) {
    add_adam(*adamw);
  } else if (auto* rms = dynamic_cast<optim::RMSpropOptions*>(&options)) {
    add("lr", rms->lr());
    add("alpha", rms->alpha());
    add("eps", rms->eps());
    add("weight_decay", rms->weight_decay());
    add("momentum", rms->momentum());
    add("centered", rms->centered());
  } else if (auto* adagrad = dynamic_cast<optim::AdagradOptions*>(&options)) {
    add("lr", adagrad->lr());
    add("lr_decay", adagrad->lr_decay());
    add("weight_decay", adagrad->weight_decay());
    add("eps", adagrad->eps());
  }
}

/// Returns the options of LibTorch's own optimizers, or nothing for others.
inline std::vector<SharedOption> known_options(torch::optim::OptimizerOptions& options) {
  namespace optim = torch::optim;
  std::vector<SharedOption> found;
  const auto add = [&](const char* name, auto value) {
    found.push_back({.name = name, .value = static_cast<double>(value)});
  };
  visit_options(options, add);
  if (const auto* lbfgs = dynamic_cast<const optim::LBFGSOptions*>(&options)) {
    add("lr", lbfgs->lr());
    add("max_iter", lbfgs->max_iter());
    add("max_eval", lbfgs->max_eval().value_or(-1));
    add("tolerance_grad", lbfgs->tolerance_grad());
    add("tolerance_change", lbfgs->tolerance_change());
    add("history_size", lbfgs->history_size());
    add("line_search_fn", lbfgs->line_search_fn().has_value());
  }
  return found;
}

}  // namespace gradwire::mpi::detail
