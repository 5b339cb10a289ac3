#include "methods/forks.h"

#include "base/parent_pages.h"
#include "methods/choco/state.h"
#include "methods/state.h"

namespace gradwire::forks {

void keep_residuals_from_children(LossyState& state) {
  auto& parameters = exchange::LossyParameters::of(state);
  parameters.is_kept_from_children = true;
  for (auto& [name, coder] : parameters.coders) coder.keep_from_children();
}

void keep_estimates_from_children(Gossip& gossip) {
  choco::Progress& progress = Gossip::State::of(gossip).progress;
  progress.estimate.keep_from_children();
  progress.pull.keep_from_children();
}

void release_in_child() { parent_pages::release(); }

}  // namespace gradwire::forks
