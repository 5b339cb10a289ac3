// Operators on the device. Its memory is host memory, so the CPU's kernels run on aliases of the
// arguments, and results have the CPU's bits.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>

#include "guard.h"

namespace sim {

using torch::jit::Stack;
constexpr c10::DispatchKeySet kCpuKeys(c10::DispatchKey::CPU);
constexpr c10::DispatchKeySet kDeviceKeys(c10::DispatchKey::PrivateUse1);

inline bool is_on_device(const at::Tensor& tensor) {
  return tensor.defined() && tensor.device().type() == kType;
}

// A copy of `value` in which every tensor, also in nested lists, is replaced.
inline c10::IValue map_tensors(const c10::IValue& value,
                               const std::function<at::Tensor(const at::Tensor&)>& replace) {
  if (value.isTensor()) return value.toTensor().defined() ? replace(value.toTensor()) : value;
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const c10::IValue& item : value.toListRef()) list.push_back(map_tensors(item, replace));
  return list;
}

inline std::size_t extent_of(const at::Tensor& tensor) {
  return at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
}

inline at::Tensor host_alias(const at::Tensor& tensor) {
  const c10::Storage& storage = tensor.storage();
  TORCH_CHECK(tensor.numel() == 0 || storage.nbytes() > 0, "the tensor's storage was freed");
  c10::Storage borrowed({}, storage.nbytes(), {storage.mutable_data(), c10::kCPU},
                        c10::GetCPUAllocator(), /*resizable=*/true);
  auto alias =
      at::detail::make_tensor<c10::TensorImpl>(std::move(borrowed), kCpuKeys, tensor.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                     tensor.storage_offset());
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

// The access by the work that was queued last on the stream. The caller holds the lock.
inline Use use_of(const at::Tensor& tensor, int slot, bool writes, const std::string& name) {
  auto* begin = static_cast<char*>(tensor.mutable_data_ptr());
  return {
      .begin = begin,
      .end = begin + extent_of(tensor),
      .slot = slot,
      .tick = timeline.streams[slot].ticks[slot],
      .writes = writes,
      .name = name,
  };
}

inline void access(const at::Tensor& tensor, int slot, bool writes, const std::string& name) {
  Block* block = DeviceAllocator::block_of(tensor.storage().data_ptr());
  if (block != nullptr && tensor.numel() > 0) block->access(use_of(tensor, slot, writes, name));
}

inline void resize_storage(const c10::Storage& storage, std::size_t bytes) {
  const c10::DeviceGuard on_device(storage.device());
  c10::DataPtr data = DeviceAllocator::get().allocate(bytes);
  if (const std::size_t kept = std::min(bytes, storage.nbytes())) {
    std::memcpy(data.get(), storage.data(), kept);
  }
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(bytes);
}

// Gives `tensor` the shape and the values that a kernel left in `host`.
inline void adopt(const at::Tensor& tensor, const at::Tensor& host) {
  const c10::Storage& storage = host.storage();
  if (storage.data() != tensor.storage().data() && storage.nbytes() > 0) {
    resize_storage(tensor.storage(), storage.nbytes());
    std::memcpy(tensor.storage().mutable_data(), storage.data(), storage.nbytes());
  }
  if (tensor.sizes() != host.sizes() || tensor.strides() != host.strides() ||
      tensor.storage_offset() != host.storage_offset()) {
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(),
                                                        host.storage_offset());
  }
}

struct Operand {
  at::Tensor tensor;
  at::Tensor host;
  bool is_written;
};

inline void compute(const c10::OperatorHandle& op, Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const bool is_indexing = name == "aten::index" || name == "aten::_index_put_impl_";
  bool waits = op.hasTag(at::Tag::data_dependent_output) ||
               (op.hasTag(at::Tag::dynamic_output_shape) && !is_indexing);
  std::vector<Operand> operands;
  std::optional<c10::Device> device;
  auto argument = stack->end() - std::ssize(schema.arguments());
  for (const c10::Argument& declared : schema.arguments()) {
    const bool is_written = declared.alias_info() != nullptr && declared.alias_info()->isWrite();
    if (argument->isDevice()) device = std::exchange(*argument, c10::Device(c10::kCPU)).toDevice();
    *argument = map_tensors(*argument, [&](const at::Tensor& tensor) {
      if (declared.name() == "indices" && is_indexing) {
        waits |= tensor.is_cpu() || tensor.scalar_type() == at::kBool;
        if (tensor.is_cpu()) return tensor;
      }
      if (tensor.is_cpu() && tensor.dim() == 0 && !is_written) return tensor;
      TORCH_CHECK(is_on_device(tensor) && tensor.device() == device.value_or(tensor.device()), name,
                  ": expected all tensors to be on the same device, but one is on ",
                  tensor.device());
      device = tensor.device();
      return operands.emplace_back(tensor, host_alias(tensor), is_written).host;
    });
    ++argument;
  }
  const c10::DeviceGuard on_device(device.value_or(guard.getDevice()));
  op.redispatchBoxed(kCpuKeys, stack);

  for (auto result = stack->end() - std::ssize(schema.returns()); result != stack->end();
       ++result) {
    *result = map_tensors(*result, [&](const at::Tensor& host) {
      for (const Operand& operand : operands) {
        if (operand.host.is_same(host)) return operand.tensor;
      }
      const at::Tensor made(at::detail::empty_generic({0}, &DeviceAllocator::get(), kDeviceKeys,
                                                      host.scalar_type(), std::nullopt));
      return operands.emplace_back(made, host, true).tensor;
    });
  }
  for (const Operand& operand : operands) {
    if (operand.is_written) adopt(operand.tensor, operand.host);
  }
  const c10::Stream stream = guard.getStream(guard.getDevice());
  if (name == "aten::empty" || name == "aten::empty_strided") {
    const c10::Storage& storage = operands.back().tensor.storage();
    std::fill_n(static_cast<char*>(storage.mutable_data()), storage.nbytes(), kPoison);
    return;
  }
  {
    const Lock lock;
    timeline.queue(slot_of(stream), timeline.kernel_s);
    for (const Operand& each : operands)
      access(each.tensor, slot_of(stream), each.is_written, name);
  }
  if (waits) host_wait(end_of(stream), name);
}

// For views and the like, whose CPU kernels do not depend on the device.
inline void change_metadata(const c10::OperatorHandle& op, Stack* stack) {
  const c10::IValue& self = *(stack->end() - std::ssize(op.schema().arguments()));
  const c10::DeviceGuard on_device(self.toTensor().device());
  op.redispatchBoxed(kCpuKeys, stack);
}

inline void copy_between_devices(const at::Tensor& target, const at::Tensor& source) {
  const int from = slot_of(guard.getStream(source.device()));
  const int to = slot_of(guard.getStream(target.device()));
  host_alias(target).copy_(host_alias(source));
  const Lock lock;
  timeline.streams[from].join(timeline.streams[to]);
  timeline.queue(from, timeline.kernel_s);
  access(source, from, false, "aten::copy_");
  access(target, from, true, "aten::copy_");
  timeline.streams[to].join(timeline.streams[from]);
}

inline void copy_with_host(const at::Tensor& target, const at::Tensor& source, bool non_blocking) {
  // CUDA returns early from a copy out of pageable memory only if it is this small.
  constexpr std::size_t kStagedBytes = 65536;
  const bool to_host = target.is_cpu();
  const at::Tensor& host = to_host ? target : source;
  const at::Tensor& device = to_host ? source : target;
  const std::string name = to_host ? "a copy to the host" : "a copy to the device";
  const c10::Stream stream = guard.getStream(device.device());
  const int slot = slot_of(stream);
  const bool is_pinned = PinnedAllocator::get().holds(host.const_data_ptr());
  const bool is_async = non_blocking && is_pinned && host.is_non_overlapping_and_dense();
  const at::Tensor alias = host_alias(device);
  {
    // No Python dispatch mode may run under the lock.
    const c10::impl::ExcludeDispatchKeyGuard no_python(c10::python_ks);
    const Lock lock;
    timeline.queue(slot, timeline.kernel_s);
    access(device, slot, !to_host, name);
    const Use use = use_of(host, slot, to_host, name);
    if (is_pinned) transfers.order(use);
    (to_host ? host : alias).copy_(to_host ? alias : host);
    if (is_async) transfers.add(use, host.storage());
  }
  if (is_async || (non_blocking && !to_host && host.nbytes() <= kStagedBytes)) return;
  host_wait(end_of(stream), name);
}

inline void copy(const c10::OperatorHandle& /*op*/, Stack* stack) {
  const bool non_blocking = torch::jit::pop(*stack).toBool();
  const at::Tensor source = torch::jit::pop(*stack).toTensor();
  const at::Tensor& target = stack->back().toTensor();
  if (target.numel() == 0) return;
  if (is_on_device(target) && is_on_device(source)) {
    copy_between_devices(target, source);
  } else {
    copy_with_host(target, source, non_blocking);
  }
}

inline void record_stream(const c10::OperatorHandle& /*op*/, Stack* stack) {
  const c10::Stream stream = torch::jit::pop(*stack).toStream();
  guard.recordDataPtrOnStream(torch::jit::pop(*stack).toTensor().storage().data_ptr(), stream);
}

// Lets Module.to keep its Parameter objects, as it does for CUDA.
inline void is_shallow_copyable(const c10::OperatorHandle& /*op*/, Stack* stack) {
  const auto is_plain = [](const at::Tensor& tensor) {
    return !tensor.is_meta() && tensor.layout() == at::kStrided &&
           !tensor.key_set().has(c10::DispatchKey::Python);
  };
  const at::Tensor from = torch::jit::pop(*stack).toTensor();
  const at::Tensor self = torch::jit::pop(*stack).toTensor();
  stack->emplace_back(self.key_set() == from.key_set() || (is_plain(self) && is_plain(from)));
}

}  // namespace sim
