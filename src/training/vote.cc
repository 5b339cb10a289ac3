#include "training/vote.h"

#include <bit>

#include "base/formatted.h"
#include "training/scale_changes.h"

namespace gradwire::training {

double scale_change_of(const Vote& joined) {
  return joined.at(kConfirmingVote) != 0 ? std::bit_cast<double>(joined.at(kScaleVote)) : 0;
}

std::string refusal_of(const Vote& joined) {
  const std::int64_t trace = joined.at(kTraceVote);
  if (trace != kAbstention && trace != -joined.at(kNegatedTraceVote)) {
    return "the ranks have loaded states of different runs; load each rank's own state from one "
           "checkpoint, or rank 0's on all ranks";
  }
  const double factor = scale_change_of(joined);
  if (factor == 0 || std::max(factor, 1 / factor) <= ScaleChanges::kMostFollowed) return {};
  return formatted(
      "the loop's loss scale has changed by a factor of {:.3g}, so the residuals, which were kept "
      "in the old scale, have spoiled the last steps. Pass the scale to set_loss_scale() before "
      "each backward pass, or divide the loss instead of the gradients",
      factor);
}

}  // namespace gradwire::training
