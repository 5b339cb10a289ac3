#include "stages/predict/scaled/scaled.h"

#include <algorithm>

#include "base/buffer.h"
#include "base/match.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "stages/predict/conv/tap_symbols.h"
#include "stages/predict/conv/tap_walk.h"
#include "stages/predict/scaled/byte_symbols.h"
#include "stages/predict/scaled/octet_loops.h"
#include "stages/predict/scaled/row_loops.h"

namespace gradwire::predict {
namespace {

constexpr std::size_t kAhead = 8192;  ///< bytes of words that are fetched ahead

std::uint64_t load_record(const std::uint8_t* src, unsigned bytes) noexcept {
  std::uint64_t value = 0;
  for (unsigned b = 0; b < bytes; ++b) value |= std::uint64_t{src[b]} << 8 * b;
  return value;
}

/// Escape records hold x, the dropped fraction bits and, when the symbol would have held it, the
/// sign.
template <typename Word>
struct EscapeCoder {
  explicit EscapeCoder(const ScaledRun& run)
      : fields(run), bytes(escape_bytes(run.format, *run.parameters)) {}

  std::uint64_t record(Word word) const noexcept {
    const auto magnitude = static_cast<std::uint64_t>(word & fields.magnitude_mask);
    const std::uint64_t x = magnitude >> fields.x_shift;
    const std::uint64_t dropped = magnitude & ((std::uint64_t{1} << fields.dropped) - 1);
    const std::uint64_t value = x << fields.dropped | dropped;
    return fields.signed_symbols
               ? value << 1 | static_cast<std::uint64_t>(word >> fields.sign_shift)
               : value;
  }

  /// Puts an escape's word together; false when the record has too many bits.
  bool word(std::uint64_t record, Word raw, Word& out) const noexcept {
    std::uint64_t sign = raw & 1;
    std::uint64_t rest = raw >> 1;
    if (fields.signed_symbols) {
      sign = record & 1;
      record >>= 1;
      rest = raw;
    }
    const std::uint64_t x = record >> fields.dropped;
    const std::uint64_t dropped = record & ((std::uint64_t{1} << fields.dropped) - 1);
    if (x >> fields.x_bits != 0) return false;
    out = static_cast<Word>(sign << fields.sign_shift | x << fields.x_shift |
                            rest << fields.dropped | dropped);
    return true;
  }

  Fields<Word> fields;
  unsigned bytes;
};

template <typename Word>
std::size_t append_escapes(const EscapeCoder<Word>& coder, const Word* words,
                           const std::uint8_t* symbols, const ScaledRun& run, Bytes& out) {
  const auto escape = static_cast<std::uint8_t>(run.parameters->escape_symbol());
  const std::size_t start = out.size();
  std::size_t end = start;
  for_each_match(symbols, run.n, escape, [&](std::size_t i) {
    if (end + sizeof(std::uint64_t) > out.size()) out.resize(2 * end + kMatchBytes);
    store(out.data() + end, coder.record(words[i]));
    end += coder.bytes;
  });
  out.resize(end);
  return (end - start) / coder.bytes;
}

/// Kernels of any kind, those whose taps lie apart too, element by element.
template <typename Word>
void apply_by_element(const ScaledRun& run, const Word* words, bool mapped, std::uint8_t* symbols) {
  const ScaledParameters& p = *run.parameters;
  const Fields<Word> fields(run);
  TapWalk walk(run);
  const auto escape = static_cast<std::uint8_t>(p.escape_symbol());
  const auto zero =
      static_cast<std::uint8_t>(p.has_zero || mapped ? p.zero_symbol() : p.escape_symbol());
  for (std::size_t i = 0; i < run.n; ++i) {
    const Word word = words[i];
    const auto sign = static_cast<unsigned>(word >> fields.sign_shift);
    if (word == 0) {
      symbols[i] = zero;
      walk.push(0, 0);
      continue;
    }
    const std::int32_t q = fields.x(word) - walk.prediction();
    const std::uint32_t t = static_cast<std::uint32_t>(q - walk.carried() - run.base);
    const bool fits = t < p.window && fields.exact(word);
    symbols[i] = fits ? static_cast<std::uint8_t>(2 * t + (sign ^ walk.guess())) : escape;
    walk.push(fits ? q : 0, sign);
  }
}

template <typename Word, typename RecordAt>
bool restore_by_element(const ScaledRun& run, const std::uint8_t* symbols,
                        const RecordAt& record_at, const std::uint8_t* escapes, Word* words) {
  const ScaledParameters& p = *run.parameters;
  const EscapeCoder<Word> coder(run);
  const Fields<Word>& fields = coder.fields;
  TapWalk walk(run);
  const unsigned zero = p.zero_symbol();
  for (std::size_t i = 0; i < run.n; ++i) {
    const unsigned symbol = symbols[i];
    if (symbol >= zero) {
      words[i] = 0;
      if (symbol > zero) {
        if (!coder.word(load_record(escapes, coder.bytes), record_at(i), words[i])) return false;
        escapes += coder.bytes;
      }
      walk.push(0, static_cast<unsigned>(words[i] >> fields.sign_shift));
      continue;
    }
    const unsigned sign = (symbol & 1) ^ walk.guess();
    const std::int32_t q = static_cast<std::int32_t>(symbol >> 1) + run.base + walk.carried();
    words[i] = fields.word(sign, q + walk.prediction(), record_at(i));
    walk.push(q, sign);
  }
  return true;
}

/// Words of the escapes alone, given the raw record of each.
template <typename Word, typename RecordAt>
bool restore_escapes(const EscapeCoder<Word>& coder, const std::uint8_t* symbols,
                     const ScaledRun& run, const RecordAt& record_at, const std::uint8_t* escapes,
                     Word* words) {
  const auto escape = static_cast<std::uint8_t>(run.parameters->escape_symbol());
  bool sound = true;
  for_each_match(symbols, run.n, escape, [&](std::size_t i) {
    sound &= coder.word(load_record(escapes, coder.bytes), record_at(i), words[i]);
    escapes += coder.bytes;
  });
  return sound;
}

template <typename Word, typename Record>
void apply_rows(const ScaledRun& run, const Word* words, bool mapped, std::uint8_t* symbols,
                Record* records) {
  RowBlock<Word> block(run.base);
  const ApplyLoop<Word, Record> loop(run, mapped);
  for_each_block(run, block, [&](std::size_t at, std::size_t n) {
    fetch_ahead(words + at, n * sizeof(Word), kAhead);
    loop(words + at, n, block, symbols + at, records + at);
  });
}

template <typename Word, typename Record>
void restore_rows(const ScaledRun& run, const std::uint8_t* symbols, const Record* records,
                  Word* words) {
  RowBlock<Word> block(run.base);
  const RestoreLoop<Word, Record> loop(run);
  for_each_block(run, block, [&](std::size_t at, std::size_t n) {
    loop(symbols + at, records + at, n, block, words + at);
  });
}

/// Calls function(loops) with the loops for a run.
template <typename Word, typename Function>
void with_octet_loops(const ScaledRun& run, const Function& function) {
  with_signs(Fields<Word>(run), [&](auto is_signed) {
    constexpr bool kSigned = decltype(is_signed)::value;
    if constexpr (sizeof(Word) == 4) {
      if (run.parameters->kept < run.format.fraction_bits)
        return function(UpperHalfLoops<kSigned>());
    }
    function(OctetLoops<Word, kSigned>());
  });
}

/// The first kPlanes of some, from element `at` on.
template <std::size_t kPlanes, typename AnyPlanes>
auto from(const AnyPlanes& planes, std::size_t at) {
  std::array<typename AnyPlanes::value_type, kPlanes> some;
  for (std::size_t k = 0; k < kPlanes; ++k) some[k] = planes[k] + at;
  return some;
}

template <typename Word>
void restore_octets(const ScaledRun& run, const std::uint8_t* symbols,
                    const ConstRecordPlanes<Word>& records, Word* words) {
  const auto zero = static_cast<std::uint8_t>(run.parameters->zero_symbol());
  RowBlock<std::uint8_t> block(run.base);
  for_each_row(run, [&](const RowRun& row) {
    if (run.parameters->has_scales && run.grid->is_dead_row(row.row)) {
      std::fill_n(words + row.begin, row.n, Word{0});
      return;
    }
    for_each_block(run, row, block, [&](std::size_t at, std::size_t n) {
      with_octet_loops<Word>(run, [&]<typename Loops>(Loops) {
        Loops::restore(symbols + at, n, block.predictions.data(), block.guesses.data(), zero,
                       from<Loops::kPlanes>(records, at), words + at);
      });
    });
  });
}

/// Exponents that fill a byte, before records that are words.
void restore_wide(const ScaledRun& run, const std::uint8_t* symbols, const std::uint32_t* records,
                  std::uint32_t* words) {
  const auto zero = static_cast<std::uint8_t>(run.parameters->zero_symbol());
  RowBlock<std::uint8_t> block(run.base);
  for_each_block(run, block, [&](std::size_t at, std::size_t n) {
    with_signs(Fields<std::uint32_t>(run), [&](auto is_signed) {
      WideRecordLoops<decltype(is_signed)::value>::restore(
          symbols + at, n, block.predictions.data(), block.guesses.data(), zero, records + at,
          words + at);
    });
  });
}

/// Records of words with signed symbols.
template <typename Word>
void take_planes(const Fields<Word>& fields, const Word* words, std::size_t n,
                 const RecordPlanes<Word>& records, std::size_t planes) {
  for (std::size_t i = 0; i < n; ++i) {
    const auto rest = static_cast<Word>(words[i] >> fields.dropped) & fields.rest_mask;
    for (std::size_t k = 0; k < planes; ++k)
      records[k][i] = static_cast<std::uint8_t>(rest >> 8 * k);
  }
}

template <typename Word>
Word record_of(const ConstRecordPlanes<Word>& records, std::size_t planes, std::size_t i) {
  Word record = 0;
  for (std::size_t k = planes; k-- > 0;) record = static_cast<Word>(record << 8 | records[k][i]);
  return record;
}

/// Symbols of a run; apply(run) makes those without taps, and records. False if these are still to
/// be taken.
template <typename Word, typename Apply>
bool apply_any(const ScaledRun& run, const Word* words, bool mapped, std::uint8_t* symbols,
               const Apply& apply) {
  if (run.parameters->sign_mode != SignMode::tap) {
    apply(run);
    return true;
  }
  if (!has_plain_symbols(run)) {
    apply_by_element(run, words, mapped, symbols);
    return false;
  }
  apply(PlainRun(run).run);
  const auto* const bytes = reinterpret_cast<const std::uint8_t*>(words);
  follow_taps(run, bytes + sizeof(Word) - 1, sizeof(Word), symbols);
  return true;
}

/// And back; restore(run, symbols) makes words without taps, but for escapes.
template <typename Word, typename RecordAt, typename Restore>
bool restore_any(const ScaledRun& run, const std::uint8_t* symbols, const RecordAt& record_at,
                 const std::uint8_t* escapes, Word* words, const Restore& restore) {
  if (run.parameters->sign_mode != SignMode::tap) {
    restore(run, symbols);
  } else if (has_plain_symbols(run)) {
    Buffer plain(run.n);
    undo_taps(run, symbols, escapes, plain.data());
    restore(PlainRun(run).run, plain.data());
  } else {
    return restore_by_element(run, symbols, record_at, escapes, words);
  }
  return restore_escapes(EscapeCoder<Word>(run), symbols, run, record_at, escapes, words);
}

}  // namespace

unsigned escape_bytes(FloatFormat format, const ScaledParameters& p) noexcept {
  return (format.exponent_bits + p.step_log2 + format.fraction_bits - p.kept + p.sign_factor() - 1 +
          7) /
         8;
}

template <typename Word, typename Record>
std::size_t apply_scaled(const ScaledRun& run, const Word* words, bool mapped,
                         std::uint8_t* symbols, Record* records, Bytes& escapes) {
  const bool taken = apply_any(run, words, mapped, symbols, [&](const ScaledRun& own) {
    simd::dispatch([&] { apply_rows(own, words, mapped, symbols, records); });
  });
  const Fields<Word> fields(run);
  if (!taken || fields.dropped > 0)
    simd::dispatch([&] { take_records(fields, words, run.n, records); });
  return append_escapes(EscapeCoder<Word>(run), words, symbols, run, escapes);
}

template <typename Word, typename Record>
bool restore_scaled(const ScaledRun& run, const std::uint8_t* symbols, const Record* records,
                    const std::uint8_t* escapes, Word* words) {
  return restore_any(
      run, symbols, [&](std::size_t i) { return Word{records[i]}; }, escapes, words,
      [&](const ScaledRun& own, const std::uint8_t* own_symbols) {
        simd::dispatch([&] {
          if constexpr (sizeof(Word) == 4) {
            if (Fields<Word>(own).dropped == 0 && own.parameters->step_log2 == 0)
              return restore_wide(own, own_symbols, records, words);
          }
          restore_rows(own, own_symbols, records, words);
        });
      });
}

bool fills_octets(FloatFormat format, const ScaledParameters& p) noexcept {
  const unsigned of_bf16 = float_format(DType::bf16).fraction_bits;
  return format.exponent_bits == 8 && p.step_log2 == 0 &&
         (p.kept == format.fraction_bits || p.kept == of_bf16) && !p.counted;
}

bool encodes_in_planes(FloatFormat format, const ScaledParameters& p) noexcept {
  if (p.step_log2 != 0) return false;
  if (format.exponent_bits < 8) return p.kept == format.fraction_bits && !p.counted;
  return format.exponent_bits == 8 && (p.counted || fills_octets(format, p));
}

template <typename Word>
std::size_t apply_scaled(const ScaledRun& run, const Word* words, bool mapped,
                         std::uint8_t* symbols, const RecordPlanes<Word>& records, Bytes& escapes) {
  if constexpr (sizeof(Word) == 2)
    if (!encodes_in_planes(run.format, *run.parameters))
      return apply_scaled(run, words, mapped, symbols, records[0], escapes);
  const bool taken = apply_any(run, words, mapped, symbols, [&](const ScaledRun& own) {
    const ScaledParameters& p = *own.parameters;
    const unsigned zero = p.has_zero || mapped ? p.zero_symbol() : p.escape_symbol();
    apply_bytes(own, words, static_cast<std::uint8_t>(zero), symbols, records);
  });
  if (!taken) take_planes(Fields<Word>(run), words, run.n, records, record_planes(*run.parameters));
  return append_escapes(EscapeCoder<Word>(run), words, symbols, run, escapes);
}

template <typename Word>
bool restore_scaled(const ScaledRun& run, const std::uint8_t* symbols,
                    const ConstRecordPlanes<Word>& records, const std::uint8_t* escapes,
                    Word* words) {
  if constexpr (sizeof(Word) == 2)
    if (!fills_octets(run.format, *run.parameters))
      return restore_scaled(run, symbols, records[0], escapes, words);
  const std::size_t planes = record_planes(*run.parameters);
  return restore_any(
      run, symbols, [&](std::size_t i) { return record_of<Word>(records, planes, i); }, escapes,
      words,
      [&](const ScaledRun& own, const std::uint8_t* own_symbols) {
        simd::dispatch([&] { restore_octets(own, own_symbols, records, words); });
      });
}

#define GRADWIRE_SCALED(Word, Record)                                                            \
  template std::size_t apply_scaled(const ScaledRun&, const Word*, bool, std::uint8_t*, Record*, \
                                    Bytes&);                                                     \
  template bool restore_scaled(const ScaledRun&, const std::uint8_t*, const Record*,             \
                               const std::uint8_t*, Word*);

GRADWIRE_SCALED(std::uint16_t, std::uint8_t)
GRADWIRE_SCALED(std::uint16_t, std::uint16_t)
GRADWIRE_SCALED(std::uint32_t, std::uint32_t)
GRADWIRE_SCALED(std::uint64_t, std::uint64_t)
#undef GRADWIRE_SCALED

#define GRADWIRE_SCALED_PLANES(Word)                                                          \
  template std::size_t apply_scaled<Word>(const ScaledRun&, const Word*, bool, std::uint8_t*, \
                                          const RecordPlanes<Word>&, Bytes&);                 \
  template bool restore_scaled<Word>(const ScaledRun&, const std::uint8_t*,                   \
                                     const ConstRecordPlanes<Word>&, const std::uint8_t*, Word*);
GRADWIRE_SCALED_PLANES(std::uint16_t)
GRADWIRE_SCALED_PLANES(std::uint32_t)
#undef GRADWIRE_SCALED_PLANES

}  // namespace gradwire::predict
