// Recognizes a tensor, such as a gradient, and whether the program has written to it since.
#pragma once

#include "gradwire/libtorch/parameter.h"

namespace gradwire::mpi::detail {

/// It does not keep the gradient's memory alive.
class Stamp {
 public:
  Stamp() = default;
  explicit Stamp(const torch::Tensor& gradient) {
    if (!gradient.defined()) return;
    tensor_.emplace(gradient.getIntrusivePtr());
    version_ = gradient._version();
    probe_ = probe(gradient);
  }

  bool is_of(const torch::Tensor& gradient) const {
    return tensor_ && tensor_->_unsafe_get_target() == gradient.unsafeGetTensorImpl();
  }

  bool is_current(const torch::Tensor& gradient) const {
    return is_of(gradient) && gradient._version() == version_ && probe(gradient) == probe_;
  }

  /// Returns how often this very tensor has been written to in place.
  std::int64_t writes_to(const torch::Tensor& tensor) const {
    return is_of(tensor) ? tensor._version() - version_ : 0;
  }

 private:
  /// A kernel that writes through a pointer leaves the version unchanged, so this hashes some
  /// bytes.
  static std::uint64_t probe(const torch::Tensor& gradient) {
    if (!gradient.is_cpu() || gradient.layout() != torch::kStrided ||
        !gradient.is_non_overlapping_and_dense())
      return 0;
    const std::span<const std::uint8_t> bytes = bytes_of(gradient);
    const std::size_t stride = (bytes.size() / 64) | 1U;
    std::uint64_t hash = 0;
    for (std::size_t at = 0; at < bytes.size(); at += stride)
      hash = hash * 1099511628211U + bytes[at];
    return hash;
  }

  std::optional<c10::weak_intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>> tensor_;
  std::int64_t version_ = 0;
  std::uint64_t probe_ = 0;
};

}  // namespace gradwire::mpi::detail
