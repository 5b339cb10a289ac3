// The scaled predictor's encoding where exponents fit a byte, so that 32 elements fit a vector.
// Residuals are taken modulo 256, and taps are left to the caller.
#pragma once

#include "stages/predict/scaled/scaled.h"

namespace gradwire::predict {

/// Writes a symbol for each word, and its record unless that is coded by count or its row is dead.
/// `zero` is the symbol of a zero. The run's parameters must satisfy encodes_in_planes().
template <typename Word>
void apply_bytes(const ScaledRun& run, const Word* words, std::uint8_t zero, std::uint8_t* symbols,
                 const RecordPlanes<Word>& records);

}  // namespace gradwire::predict
