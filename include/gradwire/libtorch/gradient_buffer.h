// The averager's buffer, as one tensor for each parameter.
//
// A mean becomes `.grad()` without a copy, so the program may still have it when the buffer is
// needed again. All tensors on one part share a storage, which then moves to memory of its own.
#pragma once

#include <cstring>

#include <c10/core/CPUAllocator.h>

#include "gradwire/libtorch/parameter.h"

namespace gradwire::mpi::detail {

class GradientBuffer {
 public:
  /// `memory` has the averager's `bytes()`. The other arguments must outlive it.
  GradientBuffer(const std::vector<Parameter>& parameters, const Averager& averager,
                 torch::Tensor memory)
      : parameters_(&parameters),
        averager_(&averager),
        memory_(std::move(memory)),
        parts_(parameters.size()) {}

  FlatBuffer bytes() const { return bytes_of(memory_); }

  /// Returns a new tensor on a trained parameter's part.
  torch::Tensor part(std::size_t number) {
    torch::Tensor& own = parts_[number];
    if (!own.defined()) own = (*parameters_)[number].part_of(memory_, averager_->offset(number));
    return own.variable_data();
  }

  /// Tells whether a gradient is that part.
  bool holds(std::size_t number, const torch::Tensor& gradient) const {
    const torch::Tensor& own = parts_[number];
    return own.defined() && gradient.defined() && gradient.has_storage() &&
           gradient.is_alias_of(own) && gradient.storage_offset() == 0 &&
           gradient.strides() == own.strides() && !gradient.is_conj() && !gradient.is_neg();
  }

  /// Call it before the part is overwritten. Any tensors on it keep their values.
  void vacate(std::size_t number) {
    torch::Tensor& own = parts_[number];
    if (!own.defined() || own.storage().use_count() == 1 || own.numel() == 0) return;
    const c10::Storage& storage = own.storage();
    c10::DataPtr copy = c10::GetCPUAllocator()->allocate(storage.nbytes());
    std::memcpy(copy.get(), storage.data(), storage.nbytes());
    storage.set_data_ptr_noswap(std::move(copy));
    own = torch::Tensor();
  }

 private:
  const std::vector<Parameter>* parameters_;
  const Averager* averager_;
  torch::Tensor memory_;
  std::vector<torch::Tensor> parts_;  ///< These never leave the class.
};

}  // namespace gradwire::mpi::detail
