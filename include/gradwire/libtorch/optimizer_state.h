// An optimizer's state and options as bytes, and back.
#pragma once

#include <span>
#include <typeinfo>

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

inline std::vector<std::uint8_t> save_optimizer(const torch::optim::Optimizer& optimizer) {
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

/// The state ends on the devices of this rank's weights, wherever it was saved.
inline void load_optimizer(torch::optim::Optimizer& optimizer,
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
  optimizer.load(archive);
  for (const torch::Tensor& weight : weights) {
    const auto found = optimizer.state().find(weight.unsafeGetTensorImpl());
    if (found == optimizer.state().end()) continue;
    for (torch::Tensor* tensor : tensors_of(*found->second))
      if (tensor->defined()) *tensor = tensor->to(weight.device());
  }
}

}  // namespace gradwire::mpi::detail
