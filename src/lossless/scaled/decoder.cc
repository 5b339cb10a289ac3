#include "lossless/scaled/decoder.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "base/bits.h"
#include "base/counted.h"
#include "base/simd/compact.h"
#include "base/simd/count_bytes.h"
#include "base/simd/simd.h"
#include "lossless/chunk/chunk_parts.h"
#include "lossless/chunk/table_decoder.h"
#include "lossless/scaled/factor.h"
#include "lossless/scaled/side_info.h"
#include "stages/entropy/integer_array.h"
#include "stages/split/records.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// True when the unused bits behind the bitstream of n q-bit records are zero.
bool padding_is_zero(ByteSpan raw, std::size_t n, unsigned q) noexcept {
  const std::size_t bits = n * (q % 8);
  return bits % 8 == 0 || raw.back() >> (bits % 8) == 0;
}

/// Parts a joint sequence into symbols and their counts; false for symbols that the alphabet does
/// not have and for zeros with a count.
bool part(const std::uint8_t* __restrict both, std::size_t n, std::uint8_t zero, std::uint8_t last,
          std::uint8_t* __restrict symbols, std::uint8_t* __restrict counts) noexcept {
  std::uint8_t unsound = 0;
  for (std::size_t i = 0; i < n; ++i) {
    const std::uint8_t symbol = both[2 * i], count = both[2 * i + 1];
    symbols[i] = symbol;
    counts[i] = count;
    unsound |= (symbol > last) | ((symbol == zero) & (count != 0));
  }
  return unsound == 0;
}

/// Where a chunk's records lie: words, or planes of bytes, each readable for kCompactRoom more.
template <typename Word, typename Record>
using RecordsAt = std::array<const Record*, sizeof(Record) == 1 ? sizeof(Word) - 1 : 1>;

template <typename Word, typename Record>
std::size_t used_planes(const ScaledParameters& p) noexcept {
  return RecordsAt<Word, Record>().size() == 1 ? 1 : predict::record_planes(p);
}

/// Records of q bits from `raw`: whole planes where they lie, the rest unpacked to `room`.
template <typename Word, typename Record>
RecordsAt<Word, Record> unpack_planes(const std::uint8_t* raw, std::size_t n, unsigned q,
                                      Record* room) {
  RecordsAt<Word, Record> planes{room};
  if constexpr (sizeof(Record) == 1) {
    for (std::size_t k = 0; k < q / 8; ++k) planes[k] = raw + k * n;
    if (q % 8 == 0 && q > 0) return planes;
    planes[q / 8] = room;
    raw += q / 8 * n;
    q %= 8;
  }
  split::unpack_records(raw, n, q, room);
  return planes;
}

template <typename Word, typename Record>
bool restore(const predict::ScaledRun& run, const std::uint8_t* symbols,
             const RecordsAt<Word, Record>& records, const std::uint8_t* escapes, Word* words) {
  if constexpr (sizeof(Record) == 1) {
    return predict::restore_scaled<Word>(run, symbols, records, escapes, words);
  } else {
    return predict::restore_scaled(run, symbols, records[0], escapes, words);
  }
}

class ScaledDecoder final : public TableDecoder {
 public:
  explicit ScaledDecoder(const frame::TensorBody& body);

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    const bool in_planes = predict::fills_octets(float_format(header().dtype), header().scaled);
    split::with_record(header().dtype, in_planes, [&](auto word, auto record) {
      decode_scaled<decltype(word), decltype(record)>(c, out, scratch);
    });
  }

 private:
  template <typename Word, typename Record>
  void decode_scaled(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;
  /// Returns how many elements are neither in a dead line nor zeros of the chunk's flag map. If
  /// that is not all, scratch.coded flags them.
  std::size_t locate_zeros(std::uint64_t c, ByteReader& in, Scratch& scratch) const;
  /// The symbols of chunk c's `coded` elements, to scratch.compact and one more readable there;
  /// with `joint` their counts to scratch.second. Returns how many are zeros.
  std::size_t decode_symbols(std::uint64_t c, std::size_t coded, const ChunkParts& parts,
                             SequenceCursor& cursor, Scratch& scratch) const;
  /// Records of those that are none.
  template <typename Record>
  void unpack_counted(std::uint64_t c, std::size_t coded, std::size_t zeros,
                      const ChunkParts& parts, SequenceCursor& cursor, Scratch& scratch,
                      Record* records) const;
  /// Returns the `count` correction symbols of chunk c. With `nonzero`, they are spread to the
  /// elements that it flags.
  const std::uint8_t* decode_corrections(std::uint64_t c, std::size_t count, const Bitmap* nonzero,
                                         SequenceCursor& cursor, Scratch& scratch) const;

  predict::Grid grid_;
  DecoderSet symbols_, counts_, corrections_;
};

ScaledDecoder::ScaledDecoder(const frame::TensorBody& body)
    : TableDecoder(body), grid_(read_grid(body)) {
  refuse_sections({frame::Section::taps});
  const frame::TensorHeader& header = body.header;
  if (header.factor != 0) {
    corrections_.add(tables(), header.correction_table, kCorrectionAlphabet, header.elements,
                     "correction_table");
  }
  const unsigned alphabet = header.scaled.joint ? kCountAlphabet : header.scaled.alphabet();
  for (const frame::ChunkEntry& entry : body.index) {
    if (entry.kind != frame::ChunkKind::coded && entry.kind != frame::ChunkKind::mapped) continue;
    symbols_.add(tables(), entry.table, alphabet, header.elements, "chunk table");
    if (body.has_second)
      counts_.add(tables(), entry.second, kCountAlphabet, header.elements, "table of counts");
  }
}

std::size_t ScaledDecoder::locate_zeros(std::uint64_t c, ByteReader& in, Scratch& scratch) const {
  const frame::TensorHeader& header = body().header;
  const std::uint32_t n = header.chunk_size(c);
  const bool is_mapped = body().index[c].kind == frame::ChunkKind::mapped;
  if (!is_mapped && !has_dead(grid_)) return n;
  mark_live(grid_, header.scaled, c * header.chunk_elements, n,
            is_mapped ? scratch.live : scratch.coded);
  if (is_mapped) {
    entropy::read_flags(in, scratch.live.count(), scratch.flag_map, "flag map");
    scratch.flag_map.invert();
    spread(scratch.flag_map, scratch.live, scratch.coded);
  }
  return scratch.coded.count();
}

std::size_t ScaledDecoder::decode_symbols(std::uint64_t c, std::size_t coded,
                                          const ChunkParts& parts, SequenceCursor& cursor,
                                          Scratch& scratch) const {
  const ScaledParameters& p = body().header.scaled;
  const std::size_t table = body().index[c].table;
  std::uint8_t* symbols = Scratch::sized(scratch.compact, coded + kCompactRoom);
  if (p.joint) {
    std::uint8_t* both = Scratch::sized(scratch.symbols, 2 * coded);
    decode_sequence(symbols_, table, 2 * coded, cursor, both, c);
    std::uint8_t* counts = Scratch::sized(scratch.second, coded);
    const auto zero = static_cast<std::uint8_t>(p.zero_symbol());
    const auto last = static_cast<std::uint8_t>(p.escape_symbol());
    if (!simd::dispatch([&] { return part(both, coded, zero, last, symbols, counts); }))
      refuse(c, "has symbols outside its alphabet, or counts for zeros");
  } else {
    decode_sequence(symbols_, table, coded, cursor, symbols, c);
  }
  const auto [zeros, escapes] = count_bytes(
      symbols, coded,
      {static_cast<std::uint8_t>(p.zero_symbol()), static_cast<std::uint8_t>(p.escape_symbol())});
  if (zeros > 0 && !p.has_zero) refuse(c, "has zero symbols without has_zero");
  if (escapes != parts.escape_count)
    refuse(c, "has a different number of escape symbols than its header declares");
  return zeros;
}

template <typename Record>
void ScaledDecoder::unpack_counted(std::uint64_t c, std::size_t coded, std::size_t zeros,
                                   const ChunkParts& parts, SequenceCursor& cursor,
                                   Scratch& scratch, Record* records) const {
  const ScaledParameters& p = body().header.scaled;
  const std::size_t count = coded - zeros;
  std::uint8_t* counts = Scratch::sized(scratch.second, coded);
  if (!p.joint) {
    decode_sequence(counts_, body().index[c].second, count, cursor, counts, c);
  } else if (zeros > 0) {
    scratch.nonzero.mark_unequal(ByteSpan(scratch.compact).first(coded),
                                 static_cast<std::uint8_t>(p.zero_symbol()));
    compact(counts, scratch.nonzero, counts);
  }
  SlackBitReader bits(parts.raw);
  if (!split::unpack_counted(bits, counts, count, {p.rest_bits(), p.low_count},
                             p.sign_mode == SignMode::raw, records) ||
      !bits.at_exact_end()) {
    refuse(c, "has raw bits that do not match its counts");
  }
}

const std::uint8_t* ScaledDecoder::decode_corrections(std::uint64_t c, std::size_t count,
                                                      const Bitmap* nonzero, SequenceCursor& cursor,
                                                      Scratch& scratch) const {
  std::uint8_t* coded = Scratch::sized(scratch.corrections, count + kCompactRoom);
  decode_sequence(corrections_, body().header.correction_table, count, cursor, coded, c);
  if (nonzero == nullptr) return coded;
  std::uint8_t* all = Scratch::sized(scratch.symbols, nonzero->size());
  spread(coded, *nonzero, std::uint8_t{0}, all);
  return all;
}

template <typename Word, typename Record>
void ScaledDecoder::decode_scaled(std::uint64_t c, std::span<std::uint8_t> out,
                                  Scratch& scratch) const {
  const frame::TensorHeader& header = body().header;
  const frame::ChunkEntry& entry = body().index[c];
  const ScaledParameters& p = header.scaled;
  const auto zero = static_cast<std::uint8_t>(p.zero_symbol());
  const std::uint32_t n = header.chunk_size(c);
  ByteReader in(body().chunk(c), body().chunk_offset(c));
  const std::size_t coded = locate_zeros(c, in, scratch);
  scratch.side_bytes = in.offset() - body().chunk_offset(c);

  const std::size_t streams = streams_of(entry.table) +
                              (p.counted && !p.joint ? streams_of(entry.second) : 0) +
                              (header.factor != 0 ? streams_of(header.correction_table) : 0);
  const FloatFormat format = float_format(header.dtype);
  const ChunkParts parts = split_chunk(in, streams, predict::escape_bytes(format, p), scratch, c);
  SequenceCursor cursor{parts.streams.data(), scratch.sizes, {parts.raw, scratch.ahead}};
  const std::size_t zeros = decode_symbols(c, coded, parts, cursor, scratch);

  const std::size_t count = coded - zeros;
  const unsigned q = p.record_bits();
  Record* room = Scratch::sized<Record>(scratch.packed, n + kCompactRoom);
  RecordsAt<Word, Record> records{room};
  if (p.counted) {
    unpack_counted(c, coded, zeros, parts, cursor, scratch, room);
  } else {
    if (parts.raw.size() != split::record_bytes(count, q))
      refuse(c, "has the wrong number of raw bytes for its elements");
    if (!padding_is_zero(parts.raw, count, q)) refuse(c, "has padding bits that are not zero");
    records = unpack_planes<Word>(parts.raw.data(), count, q, room);
  }

  // Unless the predictor needs each element's position, the zeros without a symbol return last.
  const bool aligned = reinterpret_cast<std::uintptr_t>(out.data()) % alignof(Word) == 0;
  const std::size_t restored = aligned && predict::ignores_positions(p) ? coded : n;
  const std::uint8_t* symbols = scratch.compact.data();
  if (coded != restored) {
    std::uint8_t* all = Scratch::sized(scratch.symbols, n);
    spread(symbols, scratch.coded, zero, all);
    symbols = all;
  }
  const Bitmap* nonzero = nullptr;
  if (count != restored) {
    if (zeros > 0) scratch.nonzero.mark_unequal(ByteSpan(symbols, restored), zero);
    nonzero = zeros > 0 ? &scratch.nonzero : &scratch.coded;
    Record* all = Scratch::sized<Record>(scratch.records, records.size() * n);
    for (const Record*& plane : std::span(records).first(used_planes<Word, Record>(p))) {
      spread(plane, *nonzero, Record{0}, all);
      plane = std::exchange(all, all + n);
    }
  }
  Word* words = aligned && restored == n ? reinterpret_cast<Word*>(out.data())
                                         : Scratch::sized<Word>(scratch.words, n + kCompactRoom);
  const predict::ScaledRun run{
      format, &p, &grid_, tables()[entry.table].base, c * header.chunk_elements, restored};
  if (!restore<Word, Record>(run, symbols, records, parts.escapes.data(), words))
    refuse(c, "has an escape record with bits beyond its fields");
  if constexpr (sizeof(Word) == 4) {
    if (header.factor != 0) {
      restore_factor({words, restored}, header.factor,
                     decode_corrections(c, count, nonzero, cursor, scratch));
    }
  }
  if (restored != n) spread(words, scratch.coded, Word{0}, reinterpret_cast<Word*>(out.data()));
  if (!aligned) std::memcpy(out.data(), words, out.size());
}

}  // namespace

std::unique_ptr<ChunkDecoder> make_scaled_decoder(const frame::TensorBody& body) {
  return std::make_unique<ScaledDecoder>(body);
}

}  // namespace gradwire::lossless
