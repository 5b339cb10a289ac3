// The tensors of a training loop by number, and their parts of a lossy method's state.
#pragma once

#include <functional>
#include <optional>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "methods/state.h"

namespace gradwire::training {

using Numbers = std::vector<std::size_t>;
/// It has an element for each tensor.
using Flags = std::vector<bool>;
/// A collective, which returns the largest of all ranks' numbers at each position.
using Maximum = std::function<std::vector<std::int64_t>(std::vector<std::int64_t>)>;

using lossy::kAllArrays;
using lossy::kArraysOfMeans;
using lossy::kOwnArrays;

class Tensors {
 public:
  /// The state must outlive it.
  Tensors(LossyState& state, std::vector<LossyTensor> tensors);

  std::size_t size() const noexcept { return tensors_.size(); }
  const LossyTensor& operator[](std::size_t t) const { return tensors_[t]; }
  std::uint64_t elements(std::size_t t) const { return elements_[t]; }
  std::optional<std::size_t> find(const std::string& name) const;

  LossyState& state() const noexcept { return *state_; }
  exchange::LossyParameters& parameters() const noexcept { return *parameters_; }
  /// It is null until a bucket or a checkpoint has named the tensor.
  lossy::TensorCoder* coder(std::size_t t) const;
  /// It is empty while the array is not in use.
  const feedback::StateArray& array(std::size_t t, LossyArray kind) const;
  /// Multiplies those of a tensor's arrays that are in use.
  void scale(std::size_t t, double factor, std::span<const LossyArray> kinds) const;

 private:
  LossyState* state_;
  exchange::LossyParameters* parameters_;
  std::vector<LossyTensor> tensors_;
  std::vector<std::uint64_t> elements_;
  std::unordered_map<std::string, std::size_t> numbers_;
  feedback::StateArray unused_;
  // A step asks for each coder many times, so they are looked up once per generation of the state.
  mutable std::vector<lossy::TensorCoder*> coders_;
  mutable std::uint64_t generation_ = 0;
};

}  // namespace gradwire::training
