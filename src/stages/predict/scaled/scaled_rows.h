// Runs of the scaled predictor cut into rows, and rows into blocks that are predicted at once.
// In: a run.
// Out: its parts that lie in one row; predictions and guessed signs of a block.
// Assumes: as scaled.h.
#pragma once

#include <algorithm>
#include <array>
#include <type_traits>
#include <vector>

#include "base/simd/unroll.h"
#include "stages/predict/scaled/scaled.h"

namespace gradwire::predict {

template <typename Word>
constexpr Word mask_of(unsigned bits) noexcept {
  return bits >= sizeof(Word) * 8 ? static_cast<Word>(~Word{0})
                                  : static_cast<Word>((Word{1} << bits) - 1);
}

/// Where the parts of a word lie for given parameters.
template <typename Word>
struct Fields {
  explicit Fields(const ScaledRun& run) noexcept
      : x_bits(run.format.exponent_bits + run.parameters->step_log2),
        x_shift(run.format.fraction_bits - run.parameters->step_log2),
        dropped(run.format.fraction_bits - run.parameters->kept),
        signed_symbols(run.parameters->sign_mode != SignMode::raw),

        rest_mask(mask_of<Word>(run.parameters->rest_bits())),
        dropped_mask(mask_of<Word>(dropped)),
        x_mask((1 << x_bits) - 1) {}

  std::int32_t x(Word word) const noexcept {
    return static_cast<std::int32_t>((word & magnitude_mask) >> x_shift);
  }
  bool exact(Word word) const noexcept { return (word & dropped_mask) == 0; }
  /// x beyond its bits wraps, so that no residual can leave the field.
  Word word(unsigned sign, std::int32_t x_value, Word g) const noexcept {
    return static_cast<Word>(static_cast<Word>(static_cast<Word>(sign) << sign_shift) |
                             static_cast<Word>(static_cast<Word>(x_value & x_mask) << x_shift) |
                             static_cast<Word>(g << dropped));
  }

  static constexpr unsigned sign_shift = sizeof(Word) * 8 - 1;
  static constexpr Word magnitude_mask = mask_of<Word>(sign_shift);
  unsigned x_bits, x_shift, dropped;
  bool signed_symbols;
  Word rest_mask, dropped_mask;
  std::int32_t x_mask;
};

/// The part of a run that lies in one row of the view.
struct RowRun {
  std::size_t begin;  ///< in the run
  std::size_t n;
  std::uint64_t row, column;
};

/// A run that has nothing of its rows is a single one.
template <typename Function>
void for_each_row(const ScaledRun& run, const Function& function) {
  const ScaledParameters& p = *run.parameters;
  // One call of `function` for both cases: each call is inlined with all its vectorized loops.
  const bool has_rows = p.has_scales || p.sign_mode == SignMode::rank_one;
  const std::uint64_t columns = has_rows ? p.columns : ~std::uint64_t{0};
  const std::uint64_t start = has_rows ? run.first + p.origin : 0;
  RowRun row{0, 0, start / columns, start % columns};
  while (row.begin < run.n) {
    row.n =
        static_cast<std::size_t>(std::min<std::uint64_t>(run.n - row.begin, columns - row.column));
    function(row);
    row.begin += row.n;
    row.row += 1;
    row.column = 0;
  }
}

/// Columns that are worked on at a time: predictions and wide symbols of a block stay in L1.
inline constexpr std::size_t kRowBlock = 1024;

/// What columns add to predictions, modulo 2^bits: kept for all rows of a run that has several.
template <typename Word>
class ColumnTerms {
 public:
  /// Of n columns; `odd`: the half of the row's scale has left out a half. `room` has n entries.
  const Word* get(const ScaledRun& run, std::uint64_t column, std::size_t n, bool odd, Word* room) {
    const std::vector<std::int16_t>& scales = run.grid->column_scales;
    if (run.n / kManyRows < scales.size()) {
      fill(run, scales.data() + column, n, odd, room);
      return room;
    }
    if (terms_[odd].empty()) make(run, odd);
    return terms_[odd].data() + column;
  }

 private:
  static constexpr std::size_t kManyRows = 4;

  /// Apart from the loops that call it, which would be compiled with it over and over.
  [[gnu::noinline]] void make(const ScaledRun& run, bool odd) {
    const std::vector<std::int16_t>& scales = run.grid->column_scales;
    terms_[odd].resize(scales.size());
    fill(run, scales.data(), scales.size(), odd, terms_[odd].data());
  }

  static void fill(const ScaledRun& run, const std::int16_t* __restrict scales, std::size_t n,
                   bool odd, Word* __restrict terms) noexcept {
    if (!run.parameters->halved) {
      for (std::size_t j = 0; j < n; ++j) terms[j] = static_cast<Word>(scales[j]);
      return;
    }
    // Half of the scale, 1 and the row's half, without the bit that a sum may have more.
    for (std::size_t j = 0; j < n; ++j) {
      const auto half = static_cast<Word>(static_cast<std::int16_t>(scales[j] >> 1));
      terms[j] = static_cast<Word>(half + static_cast<Word>((scales[j] | odd) & 1));
    }
  }

  std::array<std::vector<Word>, 2> terms_;
};

/// The part of a row that a block covers, with what is the same for all its elements taken out of
/// memory: loops over bytes could otherwise not be vectorised, for a byte may alias anything.
template <typename Word>
struct RowBlock {
  using Signed = std::make_signed_t<Word>;
  alignas(64) std::array<Word, kRowBlock> predictions;  ///< base included, modulo 2^bits
  alignas(64) std::array<Word, kRowBlock> guesses;      ///< of signs, 0 or 1
  alignas(64) std::array<Word, kRowBlock> symbols;

  explicit RowBlock(std::int32_t base_of_run) : base(base_of_run) {
    predictions.fill(static_cast<Word>(base));
    guesses.fill(0);
  }

  void predict(const ScaledRun& run, std::uint64_t row, std::uint64_t column, std::size_t n) {
    if (!run.parameters->has_scales) return;
    const std::int16_t row_scale = run.grid->row_scales[row];
    const bool halved = run.parameters->halved;
    const auto offset = static_cast<Word>((row_scale >> halved) + base);
    Word* const out = predictions.data();
    const Word* const terms = terms_.get(run, column, n, halved && row_scale % 2 != 0, out);
    GRADWIRE_INDEPENDENT
    for (std::size_t j = 0; j < n; ++j) out[j] = static_cast<Word>(offset + terms[j]);
  }

  void guess(const ScaledRun& run, std::uint64_t row, std::uint64_t column,
             std::size_t n) noexcept {
    if (run.parameters->sign_mode != SignMode::rank_one) return;
    Word* const out = guesses.data();
    const auto row_sign = static_cast<Word>(run.grid->row_signs[row]);
    const std::uint8_t* const signs = run.grid->column_signs.data() + column;
    for (std::size_t j = 0; j < n; ++j) out[j] = static_cast<Word>(row_sign ^ signs[j]);
  }

  const std::int32_t base;

 private:
  ColumnTerms<Word> terms_;
};

/// Calls function(begin, n) over the blocks of a row, predicted and guessed.
template <typename Word, typename Function>
void for_each_block(const ScaledRun& run, const RowRun& row, RowBlock<Word>& block,
                    const Function& function) {
  for (std::size_t at = 0; at < row.n; at += kRowBlock) {
    const std::size_t n = std::min(row.n - at, kRowBlock);
    block.predict(run, row.row, row.column + at, n);
    block.guess(run, row.row, row.column + at, n);
    function(row.begin + at, n);
  }
}

/// The same over all rows of a run.
template <typename Word, typename Function>
void for_each_block(const ScaledRun& run, RowBlock<Word>& block, const Function& function) {
  for_each_row(run, [&](const RowRun& row) { for_each_block(run, row, block, function); });
}

}  // namespace gradwire::predict
