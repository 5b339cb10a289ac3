// An optimizer's state as named tensors, and with its options as bytes.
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

/// The members of a state of LibTorch's elementwise optimizers, under their names in Python.
struct StateFields {
  explicit StateFields(torch::optim::OptimizerParamState& state) {
    namespace optim = torch::optim;
    const auto of_adam = [&](auto& own) {
      step = &own.step();
      tensors = {
          {"exp_avg", &own.exp_avg()},
          {"exp_avg_sq", &own.exp_avg_sq()},
          {"max_exp_avg_sq", &own.max_exp_avg_sq()},
      };
    };
    if (auto* sgd = dynamic_cast<optim::SGDParamState*>(&state)) {
      tensors = {{"momentum_buffer", &sgd->momentum_buffer()}};
    } else if (auto* adam = dynamic_cast<optim::AdamParamState*>(&state)) {
      of_adam(*adam);
    } else if (auto* adamw = dynamic_cast<optim::AdamWParamState*>(&state)) {
      of_adam(*adamw);
    } else if (auto* rms = dynamic_cast<optim::RMSpropParamState*>(&state)) {
      step = &rms->step();
      tensors = {
          {"square_avg", &rms->square_avg()},
          {"momentum_buffer", &rms->momentum_buffer()},
          {"grad_avg", &rms->grad_avg()},
      };
    } else if (auto* adagrad = dynamic_cast<optim::AdagradParamState*>(&state)) {
      step = &adagrad->step();
      tensors = {{"sum", &adagrad->sum()}};
    }
  }

  std::int64_t* step = nullptr;
  std::vector<std::pair<const char*, torch::Tensor*>> tensors;  ///< Some may be undefined.
};

/// Returns an empty state for those optimizers, and null for any other, including a subclass.
inline std::unique_ptr<torch::optim::OptimizerParamState> new_state(
    const torch::optim::Optimizer& optimizer) {
  namespace optim = torch::optim;
  const std::type_info& type = typeid(optimizer);
  if (type == typeid(optim::SGD)) return std::make_unique<optim::SGDParamState>();
  if (type == typeid(optim::Adam)) return std::make_unique<optim::AdamParamState>();
  if (type == typeid(optim::AdamW)) return std::make_unique<optim::AdamWParamState>();
  if (type == typeid(optim::RMSprop)) return std::make_unique<optim::RMSpropParamState>();
  if (type == typeid(optim::Adagrad)) return std::make_unique<optim::AdagradParamState>();
  return nullptr;
}

inline void check_state(const torch::optim::Optimizer& optimizer,
                        const torch::optim::OptimizerParamState* state) {
  TORCH_CHECK(state != nullptr, type_of(optimizer),
              " has lost a state, as torch::load does for a weight that is listed twice");
}

[[gnu::cold]] inline std::vector<std::uint8_t> save_optimizer(
    const torch::optim::Optimizer& optimizer) {
  for (const auto& [weight, state] : optimizer.state()) {
    check_state(optimizer, state.get());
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

/// Tells whether `save` has written nothing, as that of LibTorch's base class does.
[[gnu::cold]] inline bool is_empty_archive(std::span<const std::uint8_t> bytes) {
  if (bytes.size() > std::size_t{1} << 16U) return false;  // An empty one has about 1 KB.
  torch::serialize::InputArchive archive;
  // NOLINTNEXTLINE(*-reinterpret-cast): characters may alias anything
  archive.load_from(reinterpret_cast<const char*>(bytes.data()), bytes.size(), torch::kCPU);
  return archive.keys().empty();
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
    for (const StateFields fields(*found->second); const auto& [name, tensor] : fields.tensors)
      if (tensor->defined()) *tensor = tensor->to(weight.device());
  }
}

}  // namespace gradwire::mpi::detail
