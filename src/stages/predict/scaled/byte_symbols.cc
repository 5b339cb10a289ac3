#include "stages/predict/scaled/byte_symbols.h"

#include <algorithm>
#include <array>

#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/vector.h"
#include "stages/predict/scaled/row_loops.h"

namespace gradwire::predict {
namespace {

/// Says which words a run has, and which of their fraction bits go into planes.
enum class ByteLayout : std::uint8_t { bf16, f16, f32, f32_as_bf16, f32_counted };

template <ByteLayout kLayout>
using WordOf = std::conditional_t<kLayout == ByteLayout::bf16 || kLayout == ByteLayout::f16,
                                  std::uint16_t, std::uint32_t>;

constexpr std::size_t planes_of(ByteLayout layout) noexcept {
  if (layout == ByteLayout::f32_counted) return 0;
  if (layout == ByteLayout::f32) return 3;
  return layout == ByteLayout::f16 ? 2 : 1;
}

/// Element j of a block is predicted as offset + terms[j], and its sign as row_sign ^ signs[j].
struct BlockPrediction {
  const std::uint8_t* terms;
  const std::uint8_t* signs;
  std::uint8_t offset, row_sign;
};

template <ByteLayout kLayout, bool kSigned>
class ByteCoder {
 public:
  using Word = WordOf<kLayout>;

  ByteCoder(const ScaledRun& run, const Word* words, std::uint8_t zero, std::uint8_t* symbols,
            const RecordPlanes<Word>& records)
      : fields_(run),
        words_(words),
        symbols_(symbols),
        records_(records),
        window_(static_cast<std::uint8_t>(run.parameters->window)),
        escape_(static_cast<std::uint8_t>(run.parameters->escape_symbol())),
        zero_(zero) {}

  /// Codes n elements from `at` on.
  void code(std::size_t at, std::size_t n, const BlockPrediction& prediction) const {
#ifdef GRADWIRE_VECTOR
    if (n >= kLanes && simd::target() != simd::Target::scalar)
      return code_vectors(at, n, prediction);
#endif
    code_each(at, n, prediction);
  }

 private:
  static constexpr std::size_t kPlanes = planes_of(kLayout);

  void code_each(std::size_t at, std::size_t n, BlockPrediction prediction) const {
    const ByteCoder own = *this;  // What is stored cannot change a copy.
    for (std::size_t j = 0; j < n; ++j) {
      const Word word = own.words_[at + j];
      const unsigned sign = word >> Fields<Word>::sign_shift;
      const auto t =
          static_cast<std::uint8_t>(own.fields_.x(word) - prediction.terms[j] - prediction.offset);
      const unsigned coded =
          kSigned ? 2U * t + (sign ^ prediction.signs[j] ^ prediction.row_sign) : t;
      const unsigned symbol = t < own.window_ && own.fields_.exact(word) ? coded : own.escape_;
      own.symbols_[at + j] = static_cast<std::uint8_t>(word == 0 ? own.zero_ : symbol);
      const unsigned rest = unsigned{word} >> own.fields_.dropped & own.fields_.rest_mask;
      const unsigned record = kSigned ? rest : rest << 1U | sign;
      for (std::size_t k = 0; k != kPlanes; ++k)
        own.records_[k][at + j] = static_cast<std::uint8_t>(record >> 8 * k);
    }
  }

#ifdef GRADWIRE_VECTOR
  static constexpr std::size_t kLanes = 32;
  static constexpr std::size_t kBytesAhead = 8192;

  /// Shifts each byte left by one, and shifts in the top bit of the byte below.
  GRADWIRE_VECTOR static vec::Vec carry_in(vec::Vec bytes, vec::Vec below) {
    return bytes + bytes - vec::negative(below);
  }

  /// Returns the upper two byte planes. It leaves `lower` alone if there are no others but zeros.
  GRADWIRE_VECTOR static vec::Pair load_upper(const std::uint8_t* bytes, vec::Pair& lower) {
    if constexpr (kLayout == ByteLayout::f32_as_bf16) {
      vec::Vec lost = vec::splat(0);
      const vec::Pair upper = vec::load_upper_planes(bytes, lost);
      if (!vec::any(lost)) [[likely]]
        return upper;
    }
    return sizeof(Word) == 2 ? vec::load_planes(bytes) : vec::load_planes(bytes, lower);
  }

  GRADWIRE_VECTOR void store_records(vec::Pair upper, vec::Pair lower, std::size_t at) const {
    std::array<vec::Vec, 3> planes{lower.low, lower.high, upper.low};
    if constexpr (kLayout == ByteLayout::f16) planes = {upper.low, upper.high & vec::splat(3)};
    if constexpr (kPlanes == 1) planes = {upper.low};
    if constexpr (kSigned && kLayout != ByteLayout::f16 && kPlanes > 0)
      planes[kPlanes - 1] = planes[kPlanes - 1] & vec::splat(127);
    vec::Vec below = upper.high;
    GRADWIRE_UNROLL
    for (std::size_t k = 0; k != kPlanes; ++k) {
      vec::store(records_[k] + at, kSigned ? planes[k] : carry_in(planes[k], below));
      below = planes[k];
    }
  }

  /// Returns the exponent less the prediction, or a negative byte for a word with dropped bits.
  GRADWIRE_VECTOR vec::Vec residuals(vec::Pair upper, vec::Pair lower, vec::Vec predicted) const {
    if constexpr (kLayout == ByteLayout::f16)
      return (vec::shift_right(upper.high, 2) & vec::splat(31)) - predicted;
    const vec::Vec t = carry_in(upper.high, upper.low) - predicted;
    if constexpr (kLayout == ByteLayout::bf16 || kLayout == ByteLayout::f32) return t;
    vec::Vec lost = lower.low | lower.high;
    if constexpr (kLayout == ByteLayout::f32_counted) {
      const std::uint32_t mask = fields_.dropped_mask;
      lost = (lower.low & vec::splat(static_cast<std::uint8_t>(mask))) |
             (lower.high & vec::splat(static_cast<std::uint8_t>(mask >> 8U))) |
             (upper.low & vec::splat(static_cast<std::uint8_t>(mask >> 16U)));
    }
    return t | vec::without(vec::splat(128), vec::equal(lost, vec::splat(0)));
  }

  GRADWIRE_VECTOR GRADWIRE_FLATTEN void code_vectors(std::size_t at, std::size_t n,
                                                     BlockPrediction prediction) const {
    const ByteCoder own = *this;
    // The last vector overlaps the one before it.
    for (std::size_t next = 0; next < n; next += kLanes) {
      const std::size_t j = std::min(next, n - kLanes);
      const auto* const bytes = reinterpret_cast<const std::uint8_t*>(own.words_ + at + j);
      fetch_ahead(bytes, kLanes * sizeof(Word), kBytesAhead);
      vec::Pair lower{.low = vec::splat(0), .high = vec::splat(0)};
      const vec::Pair upper = load_upper(bytes, lower);
      const vec::Vec t = own.residuals(
          upper, lower, vec::load(prediction.terms + j) + vec::splat(prediction.offset));
      vec::Vec coded = t;
      if constexpr (kSigned) {
        const vec::Vec guess = vec::load(prediction.signs + j) ^ vec::splat(prediction.row_sign);
        coded = carry_in(t, upper.high) ^ guess;
      }
      // A window has fewer than 128 residuals.
      const vec::Vec fits = vec::negative(vec::without(t - vec::splat(own.window_), t));
      const vec::Vec is_zero =
          vec::equal(upper.low | upper.high | lower.low | lower.high, vec::splat(0));
      vec::store(own.symbols_ + at + j,
                 vec::select(is_zero, vec::splat(own.zero_),
                             vec::select(fits, coded, vec::splat(own.escape_))));
      own.store_records(upper, lower, at + j);
    }
  }
#endif

  Fields<Word> fields_;
  const Word* words_;
  std::uint8_t* symbols_;
  RecordPlanes<Word> records_;
  std::uint8_t window_, escape_, zero_;
};

/// Calls code(at, n, prediction) over the blocks of the live rows, and gives the others `zero`.
template <typename Code>
void for_each_prediction(const ScaledRun& run, std::uint8_t zero, std::uint8_t* symbols,
                         const Code& code) {
  static constexpr std::array<std::uint8_t, kRowBlock> kNoPrediction{};
  const ScaledParameters& p = *run.parameters;
  ColumnTerms<std::uint8_t> column_terms;
  std::array<std::uint8_t, kRowBlock> terms;  // NOLINT(*-member-init): column_terms writes it.
  for_each_row(run, [&](const RowRun& row) {
    // An embedding's gradient is mostly dead rows, whose records nobody reads.
    if (p.has_scales && run.grid->is_dead_row(row.row)) {
      std::fill_n(symbols + row.begin, row.n, zero);
      return;
    }
    const int scale = p.has_scales ? run.grid->row_scales[row.row] : 0;
    const int odd = scale % 2 != 0 ? 1 : 0;
    BlockPrediction prediction{
        .terms = kNoPrediction.data(),
        .signs = kNoPrediction.data(),
        .offset = static_cast<std::uint8_t>((p.halved ? (scale - odd) / 2 : scale) + run.base),
        .row_sign = 0,
    };
    for (std::size_t at = 0; at < row.n; at += kRowBlock) {
      const std::size_t n = std::min(row.n - at, kRowBlock);
      const std::uint64_t column = row.column + at;
      if (p.has_scales) {
        prediction.terms = column_terms.get(run, column, n, p.halved && odd != 0, terms.data());
      }
      if (p.sign_mode == SignMode::rank_one) {
        prediction.signs = &run.grid->column_signs[column];
        prediction.row_sign = run.grid->row_signs[row.row];
      }
      code(row.begin + at, n, prediction);
    }
  });
}

template <ByteLayout kLayout, typename Word>
void apply_layout(const ScaledRun& run, const Word* words, std::uint8_t zero, std::uint8_t* symbols,
                  const RecordPlanes<Word>& records) {
  with_signs(Fields<Word>(run), [&](auto is_signed) {
    const ByteCoder<kLayout, decltype(is_signed)::value> coder(run, words, zero, symbols, records);
    simd::dispatch([&] {
      for_each_prediction(run, zero, symbols,
                          [&](std::size_t at, std::size_t n, const BlockPrediction& prediction) {
                            coder.code(at, n, prediction);
                          });
    });
  });
}

}  // namespace

template <typename Word>
void apply_bytes(const ScaledRun& run, const Word* words, std::uint8_t zero, std::uint8_t* symbols,
                 const RecordPlanes<Word>& records) {
  if constexpr (sizeof(Word) == 2) {
    if (run.format.exponent_bits == 8) {
      apply_layout<ByteLayout::bf16>(run, words, zero, symbols, records);
    } else {
      apply_layout<ByteLayout::f16>(run, words, zero, symbols, records);
    }
  } else if (run.parameters->counted) {
    apply_layout<ByteLayout::f32_counted>(run, words, zero, symbols, records);
  } else if (run.parameters->kept < run.format.fraction_bits) {
    apply_layout<ByteLayout::f32_as_bf16>(run, words, zero, symbols, records);
  } else {
    apply_layout<ByteLayout::f32>(run, words, zero, symbols, records);
  }
}

template void apply_bytes(const ScaledRun&, const std::uint16_t*, std::uint8_t, std::uint8_t*,
                          const RecordPlanes<std::uint16_t>&);
template void apply_bytes(const ScaledRun&, const std::uint32_t*, std::uint8_t, std::uint8_t*,
                          const RecordPlanes<std::uint32_t>&);

}  // namespace gradwire::predict
