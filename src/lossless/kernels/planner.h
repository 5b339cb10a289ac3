// Finds the best plan of pipeline `kernels`, which guesses each value of a convolution kernel from
// its earlier taps.
#pragma once

#include "lossless/chunk/plan.h"
#include "lossless/chunk/sample.h"

namespace gradwire::lossless {

/// The sample must hold whole kernels of `taps` values. `fractions` says how pipeline `scaled`
/// would record the tensor's fractions without prediction.
template <typename Word>
Candidate plan_kernels(const TensorView& tensor, const Sample<Word>& sample, std::uint64_t taps,
                       const ScaledParameters& fractions);

}  // namespace gradwire::lossless
