#include "methods/non_finite.h"

#include "methods/state.h"

namespace gradwire::lossy {

bool refuses_non_finite(const LossyState& state) {
  const LossyMethod& method = exchange::LossyParameters::of(state).methods.base();
  return method.pipeline().non_finite == NonFinite::refuse;
}

}  // namespace gradwire::lossy
