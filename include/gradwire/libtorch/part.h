// What DataParallel can be given.
#pragma once

#include <cstdint>
#include <optional>
#include <variant>

#include <torch/csrc/jit/api/module.h>
#include <torch/nn/module.h>
#include <torch/optim/optimizer.h>

namespace gradwire::mpi {

/// A module, a TorchScript module, a tensor or an optimizer. A tensor that requires no gradient is
/// treated like a frozen weight.
struct Part {
  // NOLINTBEGIN(*-explicit-*): a braced list takes any of them
  Part(torch::nn::Module& module) : value(&module) {}
  template <typename Module>
  Part(torch::nn::ModuleHolder<Module>& module) : Part(*module) {}
  Part(const torch::jit::Module& module) : value(module) {}
  Part(const torch::Tensor& tensor) : value(tensor) {}
  Part(torch::optim::Optimizer& optimizer) : value(&optimizer) {}
  // NOLINTEND(*-explicit-*)

  std::variant<torch::nn::Module*, torch::jit::Module, torch::Tensor, torch::optim::Optimizer*>
      value;
};

/// How DataParallel::backward runs.
struct BackwardOptions {
  /// The loss is the mean over so many samples of this rank, and the gradients become the mean over
  /// the samples of all ranks. All ranks give a number, or none does. With 0, no pass runs,
  /// and the loss may be undefined.
  std::optional<std::uint64_t> samples = {};  // NOLINT(readability-redundant-member-init)
  bool retain_graph = false;
};

}  // namespace gradwire::mpi
