#include "methods/warnings.h"

#include <algorithm>

#include "base/fail.h"
#include "exchange/exact/pieces.h"
#include "methods/state.h"

namespace gradwire::lossy {
namespace {

/// The traffic of a model with fewer elements is too small to warn about.
constexpr std::uint64_t kFewestElementsToWarn = 4096;

std::uint64_t tensor_elements(const LossyTensor& tensor) {
  return exchange::element_count({.shape = tensor.shape});
}

/// The size of what a step leaves uncompressed, in elements of the gradient. Low-rank factors are
/// sent as f32, so each counts as two elements of a 16-bit gradient.
std::uint64_t uncompressed_size(const LossyState& state, const LossyTensor& tensor) {
  return std::min(2 * state.uncompressed_values(tensor), tensor_elements(tensor));
}

bool can_halve(const LossyState& state, std::span<const LossyTensor> tensors,
               std::uint64_t elements) {
  std::uint64_t uncompressed = 0;
  for (const LossyTensor& tensor : tensors) uncompressed += uncompressed_size(state, tensor);
  return uncompressed <= elements / 2;
}

std::string describe_ineffective_spec(const LossyTensor& example, std::string_view better_spec) {
  const bool may_be_flat = example.shape.size() == 1 && example.shape[0] >= kFewestElementsToWarn;
  return formatted(
      "the spec compresses little of this model, whose tensors are too small or too thin for it, "
      "such as {} of shape ({}). Use '{}', which compresses them{}",
      example.name, joined(example.shape, ", "), better_spec,
      may_be_flat
          ? ". If that tensor is a flat buffer, declare the shapes of its parameters instead"
          : "");
}

}  // namespace

std::string method_warning(const LossyState& state, bool with_adam) {
  const exchange::LossyParameters& parameters = exchange::LossyParameters::of(state);
  const std::scoped_lock lock(parameters.mutex);
  return parameters.methods.warning(with_adam);
}

std::string ineffective_spec_warning(const LossyState& state,
                                     std::span<const LossyTensor> tensors) {
  const MethodRules& methods = exchange::LossyParameters::of(state).methods;
  std::vector<LossyTensor> meant_lossy;
  std::uint64_t elements = 0;
  for (const LossyTensor& tensor : tensors) {
    if (tensor.exact || methods.is_lossless(tensor.name)) continue;
    meant_lossy.push_back(tensor);
    elements += tensor_elements(tensor);
  }
  if (elements < kFewestElementsToWarn || can_halve(state, meant_lossy, elements)) return {};
  const auto worst = std::ranges::max_element(meant_lossy, {}, [&state](const LossyTensor& tensor) {
    return uncompressed_size(state, tensor);
  });
  for (const std::string_view spec : {"qsgd", "qsgd(dense_vectors=false)"}) {
    if (can_halve(LossyState(spec, 0, 1), meant_lossy, elements))
      return describe_ineffective_spec(*worst, spec);
  }
  return {};
}

}  // namespace gradwire::lossy

namespace gradwire {

std::string LossyState::warning(bool with_adam) const {
  const std::scoped_lock lock(state_->mutex);
  std::optional<std::string>& ineffective = state_->ineffective_warning;
  if (!ineffective) {
    std::vector<LossyTensor> tensors;
    tensors.reserve(state_->coders.size());
    for (const auto& [name, coder] : state_->coders) tensors.push_back(state_->tensor_of(coder));
    ineffective = lossy::ineffective_spec_warning(*this, tensors);
  }
  const std::array warnings{
      lossy::method_warning(*this, with_adam),
      *ineffective,
      state_->loop.shared_name_warning(),
      std::string(state_->loop.unended_step_warning()),
  };
  std::string lines;
  for (const std::string& line : warnings) {
    if (!line.empty() && !lines.empty()) lines += '\n';
    lines += line;
  }
  return lines;
}

}  // namespace gradwire
