// One call of an operator on CUDA tensors, prepared for the CPU's kernel.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>

#include "cuda/runtime/pointer.h"

namespace cuda_on_cpu {

using at::Tensor;
using torch::jit::Stack;

inline constexpr c10::DispatchKeySet kCpu(c10::DispatchKey::CPU);

/// A CPU tensor on the same memory. Like a queued kernel, it does not keep that memory alive.
inline Tensor alias_of(const Tensor& tensor) {
  const c10::Storage& storage = tensor.storage();
  TORCH_CHECK(tensor.numel() == 0 || storage.nbytes() > 0, "the tensor's storage was freed");
  c10::Storage borrowed({}, storage.nbytes(), {on_host(storage.mutable_data()), c10::kCPU},
                        c10::GetCPUAllocator(), /*resizable=*/true);
  Tensor alias =
      at::detail::make_tensor<c10::TensorImpl>(std::move(borrowed), kCpu, tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                     tensor.storage_offset());
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

/// Copies a value, and applies a function to each tensor in it.
inline c10::IValue map_tensors(const c10::IValue& value,
                               const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor() && value.toTensor().defined()) return function(value.toTensor());
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const c10::IValue& item : value.toListRef()) list.push_back(map_tensors(item, function));
  return list;
}

struct Call {
  /// Takes the operator's arguments from the stack.
  Call(const c10::FunctionSchema& schema, Stack& stack)
      : arguments(torch::jit::pop(stack, schema.arguments().size())) {
    // Only CUDA's softmax widens its input, and narrows the gradient again.
    if (const auto index = schema.argumentIndexWithName("half_to_float")) {
      const bool widens = std::exchange(arguments[*index], false).toBool();
      if (widens) arguments[0] = arguments[0].toTensor().to(at::kFloat);
    }
    if (const auto index = schema.argumentIndexWithName("input_dtype")) {
      arguments[*index] = arguments[0].toTensor().scalar_type();
    }
    for (std::size_t i = 0; i < arguments.size(); ++i) {
      c10::IValue& value = arguments[i];
      if (value.isDevice()) device = std::exchange(value, c10::Device(c10::kCPU)).toDevice();
      value =
          map_tensors(value, [&](const Tensor& t) { return for_cpu(t, schema.arguments()[i]); });
    }
    if (const auto index = schema.argumentIndexWithName("generator")) {
      arguments[*index] = cpu_generator(arguments[*index]);
    }
  }

  Stack arguments;
  c10::Device device = c10::kCUDA;
  /// The CUDA tensors among the arguments, and what has taken their places.
  std::vector<Tensor> tensors, aliases;

 private:
  Tensor for_cpu(const Tensor& tensor, const c10::Argument& declared) {
    const bool is_scalar = tensor.dim() == 0 && declared.alias_info() == nullptr;
    if (tensor.is_cpu() && (is_scalar || declared.name() == "indices")) {
      return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
    }
    TORCH_CHECK(tensor.is_cuda() && (tensors.empty() || tensor.device() == device),
                "Expected all tensors to be on the same device, but ", declared.name(), " is on ",
                tensor.device());
    device = tensor.device();
    tensors.push_back(tensor);
    return aliases.emplace_back(alias_of(tensor));
  }

  /// The numbers depend on the CUDA generator's seed and offset alone, and the offset advances.
  at::Generator cpu_generator(const c10::IValue& given) const {
    auto source =
        given.isNone() ? at::globalContext().defaultGenerator(device) : given.toGenerator();
    TORCH_CHECK(source.device().is_cuda(), "a CUDA tensor needs a CUDA generator");
    source.set_offset(source.get_offset() + 4);
    const auto seed = c10::twang_mix64(source.current_seed()) + source.get_offset();
    return at::detail::createCPUGenerator(c10::twang_mix64(seed));
  }
};

}  // namespace cuda_on_cpu
