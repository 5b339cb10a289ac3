#include "torch_tensors.h"

#include <algorithm>
#include <memory>
#include <new>

namespace gradwire::python {

/// The layout of DLManagedTensorVersioned. In an unnamed namespace, it crashes GCC 14.3.
struct ManagedTensor {
  std::uint32_t major = 1, minor = 1;
  void* context = nullptr;
  void (*deleter)(ManagedTensor*) = nullptr;
  std::uint64_t flags = 0;
  nb::dlpack::dltensor tensor;
};

namespace {

std::size_t width_of(nb::dlpack::dtype dtype) { return std::size_t{dtype.bits} * dtype.lanes / 8; }

}  // namespace

/// The layout of DLPackExchangeAPI, which is fixed within a major version.
struct TorchTensors::Api {
  std::uint32_t major, minor;
  void *previous, *allocate, *export_managed;
  int (*import_managed)(ManagedTensor*, PyObject**);
  int (*describe)(PyObject*, nb::dlpack::dltensor*);
};

TorchTensors::TorchTensors() {
  constexpr const char* kCapsule = "dlpack_exchange_api";
  const nb::object torch = nb::module_::import_("sys").attr("modules").attr("get")("torch");
  tensor_ = nb::getattr(torch, "Tensor", nb::none());
  const nb::object capsule = nb::getattr(tensor_, "__dlpack_c_exchange_api__", nb::none());
  if (PyCapsule_IsValid(capsule.ptr(), kCapsule) == 0) return;
  const auto* const api = static_cast<const Api*>(PyCapsule_GetPointer(capsule.ptr(), kCapsule));
  if (api->major != 1 || api->describe == nullptr) return;
  parameter_ = torch.attr("nn").attr("Parameter");
  is_neg_ = tensor_.attr("is_neg");
  api_ = api;
}

std::optional<std::span<const std::uint8_t>> TorchTensors::view(nb::handle tensor,
                                                                Shape& shape) const {
  // DLPack does not show lazy negation or conjugation.
  if (nb::cast<bool>(is_neg_(tensor))) return std::nullopt;
  nb::dlpack::dltensor found;
  if (api_->describe(tensor.ptr(), &found) != 0) {
    PyErr_Clear();
    return std::nullopt;
  }
  if (found.device.device_type != nb::device::cpu::value || found.data == nullptr ||
      found.dtype.code == static_cast<std::uint8_t>(nb::dlpack::dtype_code::Complex)) {
    return std::nullopt;
  }
  std::int64_t elements = 1;
  for (std::int32_t i = found.ndim; i-- > 0;) {
    if (found.shape[i] != 1 && found.strides[i] != elements) return std::nullopt;
    elements *= found.shape[i];
  }
  shape.assign(found.shape, found.shape + found.ndim);
  return std::span(static_cast<const std::uint8_t*>(found.data) + found.byte_offset,
                   static_cast<std::size_t>(elements) * width_of(found.dtype));
}

nb::object TorchTensors::create(nb::handle like, const Shape& shape,
                                std::span<std::uint8_t>& memory) const {
  constexpr std::size_t kAlignment = 64;  // that of PyTorch's own allocator
  nb::dlpack::dltensor tensor;
  if (api_->describe(like.ptr(), &tensor) != 0) throw nb::python_error();
  std::size_t bytes = width_of(tensor.dtype);
  for (const std::uint64_t dim : shape) bytes *= dim;

  // One allocation holds the descriptor, the shape, the strides and the elements.
  const std::size_t ndim = shape.size();
  std::size_t space = bytes + kAlignment;
  void* const block =
      ::operator new(sizeof(ManagedTensor) + (2 * ndim * sizeof(std::int64_t)) + space);
  auto* const managed = new (block) ManagedTensor;
  managed->deleter = [](ManagedTensor* self) { ::operator delete(self); };
  tensor.ndim = static_cast<std::int32_t>(ndim);
  tensor.shape = reinterpret_cast<std::int64_t*>(managed + 1);
  tensor.strides = tensor.shape + ndim;
  tensor.data = tensor.strides + ndim;
  tensor.byte_offset = 0;
  std::align(kAlignment, bytes, tensor.data, space);
  std::uint64_t stride = 1;
  for (std::size_t i = ndim; i-- > 0;) {
    tensor.shape[i] = static_cast<std::int64_t>(shape[i]);
    tensor.strides[i] = static_cast<std::int64_t>(stride);
    stride *= std::max<std::uint64_t>(shape[i], 1);
  }
  managed->tensor = tensor;
  PyObject* result = nullptr;
  if (api_->import_managed(managed, &result) != 0) throw nb::python_error();  // takes ownership
  memory = {static_cast<std::uint8_t*>(tensor.data), bytes};
  return nb::steal(result);
}

}  // namespace gradwire::python
