// An optimizer's state and options as bytes, and back.
#pragma once

#include <set>
#include <span>
#include <typeinfo>

#include <c10/util/ScopeExit.h>
#include <torch/optim.h>
#include <torch/serialize/archive.h>

namespace gradwire::mpi::detail {

inline std::string type_of(const torch::optim::Optimizer& optimizer) {
  return c10::demangle(typeid(optimizer).name());
}

/// Returns the tensors in a state of LibTorch's elementwise optimizers. Some may be undefined.
inline std::vector<torch::Tensor*> tensors_of(torch::optim::OptimizerParamState& state) {
  namespace optim = torch::optim;
  if (auto* sgd = dynamic_cast<optim::SGDParamState*>(&state)) return {&sgd->momentum_buffer()};
  if (auto* adam = dynamic_cast<optim::AdamParamState*>(&state))
    return {&adam->exp_avg(), &adam->exp_avg_sq(), &adam->max_exp_avg_sq()};
  if (auto* adamw = dynamic_cast<optim::AdamWParamState*>(&state))
    return {&adamw->exp_avg(), &adamw->exp_avg_sq(), &adamw->max_exp_avg_sq()};
  if (auto* rms = dynamic_cast<optim::RMSpropParamState*>(&state))
    return {&rms->square_avg(), &rms->momentum_buffer(), &rms->grad_avg()};
  if (auto* adagrad = dynamic_cast<optim::AdagradParamState*>(&state)) return {&adagrad->sum()};
  return {};
}

[[gnu::cold]] inline std::vector<std::uint8_t> save_optimizer(
    const torch::optim::Optimizer& optimizer) {
  for (const auto& [weight, state] : optimizer.state()) {
    TORCH_CHECK(state != nullptr, type_of(optimizer),
                " has lost a state, as torch::load does for a weight that is listed twice");
    // This is scratch memory. Until the history is full, it has tensors that cannot be saved.
    if (auto* lbfgs = dynamic_cast<torch::optim::LBFGSParamState*>(state.get()))
      lbfgs->al().reset();
  }
  torch::serialize::OutputArchive archive;
  optimizer.save(archive);
  std::vector<std::uint8_t> bytes;
  archive.save_to([&](const void* data, std::size_t size) {
    const auto* first = static_cast<const std::uint8_t*>(data);
    bytes.insert(bytes.end(), first, first + size);
    return size;
  });
  return bytes;
}

/// LibTorch moves the saved state to a weight each time that it is listed, which leaves a tied one
/// with none. So other tensors stand in for the repeats.
inline void load_once_per_weight(torch::optim::Optimizer& optimizer,
                                 torch::serialize::InputArchive& archive) {
  std::vector<std::pair<torch::Tensor*, torch::Tensor>> repeats;
  const auto restore = c10::make_scope_exit([&] {
    for (const auto& [place, weight] : repeats) {
      optimizer.state().erase(place->unsafeGetTensorImpl());
      *place = weight;
    }
  });
  std::set<const void*> seen;
  for (torch::optim::OptimizerParamGroup& group : optimizer.param_groups()) {
    for (torch::Tensor& weight : group.params()) {
      if (!weight.defined() || seen.insert(weight.unsafeGetTensorImpl()).second) continue;
      repeats.emplace_back(&weight, weight);
      weight = weight.detach();
    }
  }
  optimizer.load(archive);
}

/// The state ends on the devices of this rank's weights, wherever it was saved.
[[gnu::cold]] inline void load_optimizer(torch::optim::Optimizer& optimizer,
                                         std::span<const std::uint8_t> bytes) {
  std::vector<torch::Tensor> weights;
  for (const torch::optim::OptimizerParamGroup& group : optimizer.param_groups())
    std::ranges::copy_if(group.params(), std::back_inserter(weights), &torch::Tensor::defined);
  torch::serialize::InputArchive archive;
  // NOLINTNEXTLINE(*-reinterpret-cast): characters may alias anything
  archive.load_from(reinterpret_cast<const char*>(bytes.data()), bytes.size(),
                    weights.empty() ? torch::kCPU : weights.front().device());
  // LibTorch would keep the state of a weight for which none was saved.
  if (torch::serialize::InputArchive saved; archive.try_read("state", saved))
    optimizer.state().clear();
  load_once_per_weight(optimizer, archive);
  for (const torch::Tensor& weight : weights) {
    const auto found = optimizer.state().find(weight.unsafeGetTensorImpl());
    if (found == optimizer.state().end()) continue;
    for (torch::Tensor* tensor : tensors_of(*found->second))
      if (tensor->defined()) *tensor = tensor->to(weight.device());
  }
}

}  // namespace gradwire::mpi::detail
