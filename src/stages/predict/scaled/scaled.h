// The scaled predictor (docs/spec/format.md 3.3 to 3.5): exponents, and with step_log2 the
// first fraction bits, given a scale a row and a scale a column; signs given a bit a row and a bit
// a column, or the previous tap. In: words of a run of elements and where it stands in the view.
// Out: a symbol and a raw record for every position (zeros included, so that loops stay straight),
// escape records; and back.
// Assumes: the grid's arrays cover the view; a decoder's symbols are below the alphabet.
#pragma once

#include <array>
#include <vector>

#include "base/bytes.h"
#include "base/numeric/float_format.h"
#include "base/pipeline_parameters.h"

namespace gradwire::predict {

/// Side information of a tensor, one entry a row and a column; empty where not used.
struct Grid {
  std::vector<std::int16_t> row_scales, column_scales;
  std::vector<std::uint8_t> row_signs, column_signs;  ///< 0 or 1
  std::vector<std::uint8_t> row_dead, column_dead;    ///< 1: all zero

  bool is_dead_row(std::size_t row) const noexcept {
    return !row_dead.empty() && row_dead[row] != 0;
  }
};

/// What one run of elements is coded with.
struct ScaledRun {
  FloatFormat format;
  const ScaledParameters* parameters;
  const Grid* grid;
  std::int32_t base;
  std::uint64_t first;  ///< index of the run's first element in the tensor
  std::size_t n;
};

/// Bytes of an escape record.
unsigned escape_bytes(FloatFormat format, const ScaledParameters& parameters) noexcept;

/// Whether exponents fill a byte, and those of the fraction bits that follow are kept or dropped as
/// whole: records may then lie in planes.
bool fills_octets(FloatFormat format, const ScaledParameters& parameters) noexcept;

/// The encoder also writes planes for f16 with all fraction bits, and none for f32 by count.
bool encodes_in_planes(FloatFormat format, const ScaledParameters& parameters) noexcept;

/// Whether an element's symbol depends on nothing but its value, as at level 1. A run may then
/// leave out any elements.
inline bool ignores_positions(const ScaledParameters& parameters) noexcept {
  return !parameters.has_scales && parameters.sign_mode == SignMode::raw;
}

/// The bytes of records apart, the lowest ones first; the first record_planes(parameters) are used.
template <typename Word>
using RecordPlanes = std::array<std::uint8_t*, sizeof(Word) / 2 + 1>;
template <typename Word>
using ConstRecordPlanes = std::array<const std::uint8_t*, sizeof(Word) - 1>;
inline std::size_t record_planes(const ScaledParameters& parameters) noexcept {
  return parameters.counted ? 0 : (parameters.record_bits() + 7) / 8;
}

/// A Record is a Word, or for bf16 a byte.
/// symbols[i], records[i] for every element; escape records of those elements that are escapes are
/// appended. Returns the number of escapes. Zeros get the zero symbol, or are escapes without
/// has_zero unless `mapped` (their positions are then noted elsewhere and the symbol means "not
/// coded").
template <typename Word, typename Record>
std::size_t apply_scaled(const ScaledRun& run, const Word* words, bool mapped,
                         std::uint8_t* symbols, Record* records, Bytes& escapes);

/// The inverse: zero symbols, whose records are 0, give zero words. `escapes` holds one record an
/// escape, in order. False if an escape record has bits beyond its fields.
template <typename Word, typename Record>
bool restore_scaled(const ScaledRun& run, const std::uint8_t* symbols, const Record* records,
                    const std::uint8_t* escapes, Word* words);

/// The same with records in planes: for bf16, and as encodes_in_planes() and fills_octets()
/// say.
template <typename Word>
std::size_t apply_scaled(const ScaledRun& run, const Word* words, bool mapped,
                         std::uint8_t* symbols, const RecordPlanes<Word>& records, Bytes& escapes);
template <typename Word>
bool restore_scaled(const ScaledRun& run, const std::uint8_t* symbols,
                    const ConstRecordPlanes<Word>& records, const std::uint8_t* escapes,
                    Word* words);

}  // namespace gradwire::predict
