#include "methods/shared_state.h"

#include <algorithm>

#include "base/hash.h"
#include "methods/state.h"

namespace gradwire::lossy {
namespace {

/// The method's own state of a tensor in a new run.
Bytes initial_method_state(const exchange::LossyParameters& parameters, const TensorCoder& coder) {
  const LossyMethod& method = parameters.methods.of(coder.name());
  TensorCoder fresh =
      method.make_coder(parameters.tensor_of(coder), parameters.rank, parameters.world);
  return fresh.method_state() != nullptr ? fresh.method_state()->save() : Bytes();
}

}  // namespace

std::uint64_t hash_shared_state(LossyState& state, std::string_view name) {
  auto& parameters = exchange::LossyParameters::of(state);
  const std::scoped_lock lock(parameters.mutex);
  const auto found = parameters.coders.find(name);
  if (found == parameters.coders.end()) return 0;
  TensorCoder& coder = found->second;
  // A momentum that has not been created yet equals one of zeros.
  const std::span<const float> momentum = coder.array(LossyArray::mean_momentum);
  const bool is_zero = std::ranges::all_of(momentum, [](float value) { return value == 0; });
  const std::uint64_t hash = is_zero ? 0 : hash64(bytes_of(momentum));
  if (coder.method_state() == nullptr) return hash;
  const std::unique_ptr<TensorState> committed = coder.method_state()->clone();
  committed->discard();
  const Bytes own = committed->save();
  return own == initial_method_state(parameters, coder) ? hash : hash64(own, hash);
}

void reset_shared_state(LossyState& state, std::string_view name) {
  auto& parameters = exchange::LossyParameters::of(state);
  const std::scoped_lock lock(parameters.mutex);
  const auto found = parameters.coders.find(name);
  if (found == parameters.coders.end()) return;
  TensorCoder& coder = found->second;
  if (!coder.array(LossyArray::mean_momentum).empty())
    std::ranges::fill(coder.writable_array(LossyArray::mean_momentum), 0.0F);
  if (TensorState* own = coder.method_state()) own->load(initial_method_state(parameters, coder));
}

}  // namespace gradwire::lossy
