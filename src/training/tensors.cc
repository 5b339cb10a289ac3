#include "training/tensors.h"

#include "exchange/exact/pieces.h"

namespace gradwire::training {

Tensors::Tensors(LossyState& state, std::vector<LossyTensor> tensors)
    : state_(&state),
      parameters_(&exchange::LossyParameters::of(state)),
      tensors_(std::move(tensors)),
      coders_(tensors_.size()) {
  for (const LossyTensor& tensor : tensors_) {
    numbers_.emplace(tensor.name, elements_.size());
    elements_.push_back(exchange::element_count({.shape = tensor.shape}));
  }
}

std::optional<std::size_t> Tensors::find(const std::string& name) const {
  const auto found = numbers_.find(name);
  return found != numbers_.end() ? std::optional(found->second) : std::nullopt;
}

lossy::TensorCoder* Tensors::coder(std::size_t t) const {
  if (std::exchange(generation_, parameters_->generation) != parameters_->generation)
    std::ranges::fill(coders_, nullptr);
  if (coders_[t] == nullptr) {
    const auto found = parameters_->coders.find(tensors_[t].name);
    if (found != parameters_->coders.end()) coders_[t] = &found->second;
  }
  return coders_[t];
}

const feedback::StateArray& Tensors::array(std::size_t t, LossyArray kind) const {
  const lossy::TensorCoder* const own = coder(t);
  return own != nullptr ? own->state_array(kind) : unused_;
}

void Tensors::scale(std::size_t t, double factor, std::span<const LossyArray> kinds) const {
  for (const LossyArray kind : kinds)
    if (!array(t, kind).empty())
      coder(t)->writable_state_array(kind).scale(static_cast<float>(factor));
}

}  // namespace gradwire::training
