#include "methods/resuming.h"

#include "gradwire/error.h"
#include "methods/saved_state.h"
#include "methods/state.h"

namespace gradwire::lossy {

bool resumes(std::string_view spec, std::string_view saved, Defaults defaults) {
  try {
    const MethodRules run(spec, Defaults::tuned);
    const MethodRules theirs(saved, defaults);
    return run.has_methods_of(theirs) && run.has_names_of(theirs);
  } catch (const Error&) {
    return false;
  }
}

std::pair<std::string, Defaults> saved_spec(std::span<const std::uint8_t> bytes) {
  const SavedState saved = parse_state(bytes);
  return {saved.spec, saved.defaults};
}

const std::string& spec_in_use(const LossyState& state) noexcept {
  return exchange::LossyParameters::of(state).methods.canonical();
}

LossyState open_state(std::span<const std::uint8_t> bytes) {
  const SavedState saved = parse_state(bytes);
  // Today's parser may refuse the saved spec, so it takes the place of an arbitrary one.
  LossyState state("qsgd", saved.rank, saved.world);
  exchange::LossyParameters& parameters = exchange::LossyParameters::of(state);
  parameters.methods = MethodRules(saved.spec, saved.defaults);
  parameters.methods.prepare(saved.world);
  parameters.given = parameters.spec = saved.spec;
  state.load(bytes);
  return state;
}

}  // namespace gradwire::lossy
