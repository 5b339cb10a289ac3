// Step 2 of the paper: each nonzero value's exponent is replaced by its residual, the difference
// from a prediction. The paper does not define its predictor, so a block takes one of our three.
//
//   exponents    118  119  119  115  116  114
//   constant     117  117  117  117  117  117   residuals  +1  +2  +2  -2  -1  -3
//   previous     118  118  119  119  115  116   residuals   0  +1   0  -4  +1  -2
//   mean         119  119  119  119  119  119   residuals  -1   0   0  -4  -3  -5
//
// - `previous` suits convolutions, whose neighboring taps have similar gradients.
// - `mean` is the rounded mean of the previous group of 32 exponents. It follows a scale that
//   changes from row to row. For the example's group it was 119, and it will be 117 for the next.
// - `constant` suits values that all have one distribution, as weights do. The other two would only
//   add their own noise there.
//
// A residual is a byte that wraps around: 3 - 250 is +9, and the decoder's 250 + 9 is 3 again.
#pragma once

#include <span>

#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman {

struct Prediction {
  Predictor predictor = Predictor::constant;
  std::uint8_t first = 0;  ///< This is the prediction of the block's first exponent.
};

// Both functions take the bytes of one block, whose memory must extend to the end of its last
// group.

/// Chooses the predictor with the smallest errors, and writes its residuals.
Prediction predict_exponents(std::span<std::uint8_t> exponents, std::uint8_t* residuals);

/// Turns residuals back into exponents, in place.
void restore_exponents(Prediction prediction, std::span<std::uint8_t> residuals);

}  // namespace gradwire::lossless::hybrid_huffman
