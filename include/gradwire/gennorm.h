// Fits a generalized normal distribution (GenNorm) to the values of a gradient.
// Source: Chen et al. 2021, DNN gradient lossless compression: can GenNorm be the answer?
#pragma once

#include <span>

#include "gradwire/error.h"

namespace gradwire {

/// A distribution centered on zero, whose nonzero values have the density
/// beta / (2 alpha Gamma(1 / beta)) * exp(-(|x| / alpha)^beta).
struct GennormFit {
  double beta = 2;           ///< The shape: 2 is normal, 1 is Laplace, and less has heavier tails.
  double alpha = 0;          ///< The scale, in the unit of the values; 0 if all of them are zero.
  double zero_fraction = 0;  ///< The fraction of exact zeros, which the fit leaves out.
};

/// Maximizes the likelihood of the nonzero values, so the fit is never worse than a Laplace or a
/// normal one. The shape is limited to the range from 0.125 to 8. The result is the same on every
/// CPU. Throws Error(invalid_argument) if there are no values, or if one is NaN or infinite.
GennormFit fit_gennorm(std::span<const float> values);

}  // namespace gradwire
