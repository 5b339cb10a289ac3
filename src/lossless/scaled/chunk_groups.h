// The local adaptation of H.Huff: chunks with similar exponents form a group, and each group gets
// its own exponent window and code table. The format has too few tables for one per chunk.
#pragma once

#include "lossless/chunk/plan.h"

namespace gradwire::lossless {

/// Fills plan.groups and plan.shifts by K-means on a sample of each chunk's exponents. They stay
/// empty if the chunks are alike, or if the plan's predictor already follows the local scale.
void group_chunks(const TensorView& tensor, Plan& plan);

}  // namespace gradwire::lossless
