// What plans would cost, from a sample.
// In: a tensor, its sample, plans without base and tables.
// Out: estimated bits; a plan's base and window.
// Assumes: the plan's grid covers the view. All plans that have dead lines have the same ones,
// and likewise with signs and taps.
#pragma once

#include <array>
#include <optional>
#include <tuple>

#include "base/simd/bitmap.h"
#include "lossless/scaled/residual_counts.h"
#include "lossless/scaled/survey.h"

namespace gradwire::lossless {

struct Extent;

/// Moves the window of a plan with taps to where they are fast, if few escapes come of that.
void prefer_plain_taps(const ResidualCounts& residuals, std::uint64_t escape_bits, Window& window,
                       unsigned& size);

/// Compares plans of the scaled pipeline for one tensor. The sample must outlive it.
template <typename Word>
class Estimator {
 public:
  Estimator(DType dtype, const Sample<Word>& sample, const CompressOptions& options)
      : dtype_(dtype), sample_(sample), options_(options) {}

  /// Estimated bits of the whole tensor under the plan, its side information (`side_bytes`)
  /// included. Sets plan.base and, where the alphabet may grow, plan.header.scaled.window.
  std::uint64_t operator()(Plan& plan, std::size_t side_bytes);
  /// Only sets those, for a plan that has no rival.
  void fit(Plan& plan);
  /// Quickly estimates the plan that was just fitted, for a tensor without zeros. It takes the
  /// entropy of the symbols instead of building a code.
  std::uint64_t quick_bits(const Plan& plan) const;

 private:
  std::uint64_t fit_window(Plan& plan) const;
  void collect(const Plan& plan);
  const Bitmap& live(const Plan& plan);
  std::uint64_t flag_map_bits(const Plan& plan);
  void count_fractions(const ScaledParameters& p);
  std::uint64_t symbol_bits(const Plan& plan, const Extent& extent);
  std::span<const std::uint8_t> neighbours(const Plan& plan);

  DType dtype_;
  const Sample<Word>& sample_;
  const CompressOptions& options_;
  /// The places are of this sign mode, step, number of kept bits and these scales. Plans that
  /// differ only in how they record zeros or fractions share them.
  std::optional<std::tuple<SignMode, unsigned, unsigned, Bytes>> predictor_;
  std::int32_t half_ = 0;     ///< of the places (predict::residual_half)
  std::vector<Word> places_;  ///< There is one for each element of the sample.
  std::vector<Word> nonzero_places_;
  ResidualCounts residuals_;  ///< These count the nonzero places.
  std::vector<std::uint8_t> symbols_, joint_;
  /// These are computed once for the plans without dead lines, and once for those with them.
  std::array<std::optional<Bitmap>, 2> live_;
  std::array<std::optional<std::uint64_t>, 2> flag_map_bits_;
  /// Bits dropped, bits left and low count of the fractions that counts_ is of.
  std::optional<std::array<unsigned, 3>> cut_;
  std::vector<std::uint8_t> counts_;  ///< of the whole sample's, 0 for zeros
  std::uint64_t open_bits_ = 0;       ///< that these counts leave
};

}  // namespace gradwire::lossless
