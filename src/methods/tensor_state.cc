#include "methods/tensor_state.h"

#include "methods/registry.h"

namespace gradwire::lossy {

bool has_tensor_state(std::string_view spec) {
  const MethodPtr method = parse_spec(spec, Defaults::tuned).method;
  const auto* const selector = method->pipeline().select.target<BuiltinSelector>();
  if (selector != nullptr && selector->options.selector == Selector::sidco) return true;
  LossyTensor matrix;
  matrix.shape = {64, 64};
  return method->make_state(matrix) != nullptr;
}

}  // namespace gradwire::lossy
