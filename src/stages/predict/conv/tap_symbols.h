// Symbols along the taps of kernels whose taps are neighbours (inner = 1), and plain ones, whose
// residuals are against the scales alone.
// In: a run that fits; symbols of either kind.
// Out: those of the other kind.
// Assumes: as scaled.h. Plain symbols are the pipeline's own, with a window that has every residual
// that taps can lead to: they become words, and words become them, as without taps.
#pragma once

#include "stages/predict/scaled/scaled.h"

namespace gradwire::predict {

/// A window within this distance from zero has plain symbols, which are several times as fast.
inline constexpr std::int32_t kPlainTapReach = 16;

/// Whether plain symbols have all residuals of the run.
bool has_plain_symbols(const ScaledRun& run) noexcept;

/// The same run with plain symbols.
struct PlainRun {
  explicit PlainRun(const ScaledRun& taps) noexcept;
  PlainRun(const PlainRun&) = delete;
  PlainRun& operator=(const PlainRun&) = delete;

  ScaledParameters parameters;
  ScaledRun run;
};

/// Plain symbols become those of the run, in place. `tops` is the highest byte of the first word,
/// which has its sign; the next one's lies `word_bytes` behind.
void follow_taps(const ScaledRun& run, const std::uint8_t* tops, std::size_t word_bytes,
                 std::uint8_t* symbols);

/// And back, given the escapes' records. Plain symbols of escapes say no more than that they are no
/// residuals.
void undo_taps(const ScaledRun& run, const std::uint8_t* symbols, const std::uint8_t* escapes,
               std::uint8_t* plain);

}  // namespace gradwire::predict
