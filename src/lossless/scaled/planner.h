// Finds the best plan of pipeline `scaled`: its prediction, zero mode and fraction mode.
#pragma once

#include "lossless/chunk/plan.h"
#include "lossless/chunk/sample.h"
#include "lossless/scaled/survey.h"

namespace gradwire::lossless {

/// What one pass over a float tensor finds, and a sample of it. The tensor must not be empty.
template <typename Word>
struct Analysis {
  Analysis(const TensorView& tensor, const CompressOptions& options);

  int threads;            ///< Passes over the whole tensor use this many.
  std::uint64_t taps;     ///< This is 1 unless the tensor holds convolution kernels.
  std::uint64_t columns;  ///< This is the length of the rows of the tensor as a matrix.
  bool allows_scales;     ///< Rows and columns may get scales.
  Survey survey;
  Sample<Word> sample;
};

struct ScaledCandidate : Candidate {
  ScaledParameters plain;  ///< These are the parameters of the best plan that predicts nothing.
};

/// This completes the survey's means if it needs them.
template <typename Word>
ScaledCandidate plan_scaled(const TensorView& tensor, const CompressOptions& options,
                            Analysis<Word>& analysis);

/// Does the same for f32 values that have a common factor (docs/spec/format.md 3.7).
ScaledCandidate plan_quotients(const TensorView& tensor, const CompressOptions& options,
                               Analysis<std::uint32_t> analysis, std::uint32_t factor);

}  // namespace gradwire::lossless
