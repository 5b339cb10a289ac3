// The choice between pipelines. Each pipeline's own planner finds its best plan for a tensor.
// In: a tensor and options.
// Out: plans without tables.
// Assumes: data and shape agree, n > 0.
#pragma once

#include <optional>

#include "lossless/chunk/plan.h"

namespace gradwire::lossless {

/// The plan that seems best, and a second one where only encoding both tells.
struct Plans {
  Plan best;
  std::optional<Plan> rival;
};

Plans make_plans(const TensorView& tensor, const CompressOptions& options);

}  // namespace gradwire::lossless
