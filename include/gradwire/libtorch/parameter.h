// A weight, and the place of its gradient in the averager's buffer.
#pragma once

#include <algorithm>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include <torch/types.h>

#include "gradwire/detail/averager.h"

namespace gradwire::mpi::detail {

using NamedTensors = std::vector<std::pair<std::string, torch::Tensor>>;

inline DType dtype_of(c10::ScalarType type) {
  if (type == torch::kFloat) return DType::f32;
  if (type == torch::kBFloat16) return DType::bf16;
  if (type == torch::kHalf) return DType::f16;
  if (type == torch::kDouble) return DType::f64;
  return c10::isComplexType(type) ? DType::c64 : DType::u8;
}

/// It is a template because LibTorch has `grad_dtype` only since 2.10.
template <typename Tensor>
c10::ScalarType gradient_dtype_of(const Tensor& weight) {
  if constexpr (requires { weight.grad_dtype(); }) {
    if (weight.requires_grad() && weight.is_leaf())
      return weight.grad_dtype().value_or(weight.scalar_type());
  }
  return weight.scalar_type();
}

struct Parameter {
  Parameter(std::string own_name, torch::Tensor tensor)
      : name(std::move(own_name)),
        weight(std::move(tensor)),
        is_trained(weight.requires_grad()),
        weight_dtype(weight.scalar_type()),
        dtype(gradient_dtype_of(weight)),
        sizes(weight.sizes().vec()),
        // Autograd gives a gradient its weight's strides, unless the weight has gaps or overlaps.
        strides(torch::empty_like(weight, torch::kMeta).strides().vec()) {}

  bool has_changed() const {
    return weight.scalar_type() != weight_dtype || weight.sizes() != sizes ||
           (weight.requires_grad() && gradient_dtype_of(weight) != dtype);
  }

  /// The averager takes a complex number for two real ones.
  ParameterInfo info() const {
    std::vector<std::size_t> axes(sizes.size());
    std::iota(axes.begin(), axes.end(), 0);
    if (!weight.is_contiguous())
      std::ranges::sort(axes, {}, [&](auto i) { return std::pair(-strides[i], i); });
    std::vector<std::uint64_t> shape(axes.size());
    std::ranges::transform(axes, shape.begin(), [&](auto i) { return sizes[i]; });
    const bool has_pairs = is_trained && c10::isComplexType(dtype);
    if (has_pairs) (shape.empty() ? shape.emplace_back(1) : shape.back()) *= 2;
    return {
        .name = name,
        .shape = shape,
        .dtype = dtype_of(has_pairs ? c10::toRealValueType(dtype) : dtype),
        .is_trained = is_trained,
    };
  }

  /// Returns the weights as a vector of real numbers, in the order of the buffer.
  torch::Tensor flat_weights() const {
    torch::Tensor values = weight.detach().resolve_conj();
    if (values.strides() != strides)
      values = torch::empty_strided(sizes, strides, values.options()).copy_(values);
    values = values.as_strided({values.numel()}, {1});
    return values.is_complex() ? torch::view_as_real(values).view(-1) : values;
  }

  /// Returns the part of a buffer from the byte `offset` on. It keeps the buffer alive, but is no
  /// view of it, because `zero_grad` refuses views.
  torch::Tensor part_of(const torch::Tensor& buffer, std::size_t offset) const {
    return torch::from_blob(
        static_cast<char*>(buffer.data_ptr()) + offset, sizes, strides, [buffer](void* /*data*/) {},
        torch::dtype(dtype));
  }

  /// Returns the gradient, which must exist, in host memory and laid out like that part.
  torch::Tensor host_gradient() const {
    const torch::Tensor& gradient = weight.grad();
    if (gradient.is_cpu() && gradient.layout() == torch::kStrided && !gradient.is_conj() &&
        gradient.scalar_type() == dtype && gradient.strides() == strides)
      return gradient;
    return torch::empty_strided(sizes, strides, dtype).copy_(gradient.detach().to_dense());
  }

  std::string name;
  torch::Tensor weight;
  // These are as they were at the start.
  bool is_trained;
  c10::ScalarType weight_dtype;
  c10::ScalarType dtype;  ///< It is the gradient's.
  std::vector<std::int64_t> sizes, strides;
};

/// The tensor must be in host memory, without gaps.
inline std::span<std::uint8_t> bytes_of(const torch::Tensor& tensor) {
  return {static_cast<std::uint8_t*>(tensor.data_ptr()), tensor.nbytes()};
}

/// Returns a scalar tensor in the memory of a number.
template <typename Number>
torch::Tensor tensor_over(Number& number) {
  return torch::from_blob(&number, {}, c10::CppTypeToScalarType<Number>::value);
}

/// After this, autograd refuses a graph that has saved the tensor.
inline void note_write(const torch::Tensor& tensor) {
  if (!tensor.is_inference()) tensor.unsafeGetTensorImpl()->bump_version();
}

}  // namespace gradwire::mpi::detail
