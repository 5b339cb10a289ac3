// Chunks of the scaled and planes pipelines, decoded.

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "base/bits.h"
#include "base/fail.h"
#include "base/simd/compact.h"
#include "base/simd/count_bytes.h"
#include "base/simd/simd.h"
#include "lossless/chunk/chunk_parts.h"
#include "lossless/chunk/sequence_cursor.h"
#include "lossless/scaled/factor.h"
#include "lossless/scaled/side_info.h"
#include "lossless/tensor_decoder.h"
#include "stages/entropy/integer_array.h"
#include "stages/split/records.h"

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

}  // namespace

std::size_t TensorDecoder::locate_zeros(std::uint64_t c, ByteReader& in, Scratch& scratch) const {
  const frame::TensorHeader& header = body_->header;
  const std::uint32_t n = header.chunk_size(c);
  const bool is_mapped = body_->index[c].kind == frame::ChunkKind::mapped;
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

std::size_t TensorDecoder::decode_symbols(std::uint64_t c, std::size_t coded,
                                          const ChunkParts& parts, SequenceCursor& cursor,
                                          Scratch& scratch) const {
  const ScaledParameters& p = body_->header.scaled;
  const std::size_t table = body_->index[c].table;
  std::uint8_t* symbols = Scratch::sized(scratch.compact, coded + kCompactRoom);
  if (p.joint) {
    std::uint8_t* both = Scratch::sized(scratch.symbols, 2 * coded);
    decode_sequence(first_, table, 2 * coded, cursor, both, c);
    std::uint8_t* counts = Scratch::sized(scratch.second, coded);
    const auto zero = static_cast<std::uint8_t>(p.zero_symbol());
    const auto last = static_cast<std::uint8_t>(p.escape_symbol());
    if (!simd::dispatch([&] { return part(both, coded, zero, last, symbols, counts); }))
      refuse(c, "has symbols outside its alphabet, or counts for zeros");
  } else {
    decode_sequence(first_, table, coded, cursor, symbols, c);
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
void TensorDecoder::unpack_counted(std::uint64_t c, std::size_t coded, std::size_t zeros,
                                   const ChunkParts& parts, SequenceCursor& cursor,
                                   Scratch& scratch, Record* records) const {
  const ScaledParameters& p = body_->header.scaled;
  const std::size_t count = coded - zeros;
  std::uint8_t* counts = Scratch::sized(scratch.second, coded);
  if (!p.joint) {
    decode_sequence(second_, body_->index[c].second, count, cursor, counts, c);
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

const std::uint8_t* TensorDecoder::decode_corrections(std::uint64_t c, std::size_t count,
                                                      const Bitmap* nonzero, SequenceCursor& cursor,
                                                      Scratch& scratch) const {
  std::uint8_t* coded = Scratch::sized(scratch.corrections, count + kCompactRoom);
  decode_sequence(third_, body_->header.correction_table, count, cursor, coded, c);
  if (nonzero == nullptr) return coded;
  std::uint8_t* all = Scratch::sized(scratch.symbols, nonzero->size());
  spread(coded, *nonzero, std::uint8_t{0}, all);
  return all;
}

template <typename Word, typename Record>
void TensorDecoder::decode_scaled(std::uint64_t c, std::span<std::uint8_t> out,
                                  Scratch& scratch) const {
  const frame::TensorHeader& header = body_->header;
  const frame::ChunkEntry& entry = body_->index[c];
  const ScaledParameters& p = header.scaled;
  const auto zero = static_cast<std::uint8_t>(p.zero_symbol());
  const std::uint32_t n = header.chunk_size(c);
  ByteReader in(body_->chunk(c), body_->chunk_offset(c));
  const std::size_t coded = locate_zeros(c, in, scratch);
  scratch.side_bytes = in.offset() - body_->chunk_offset(c);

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
      format, &p, &grid_, tables_[entry.table].base, c * header.chunk_elements, restored};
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

void TensorDecoder::decode_planes(std::uint64_t c, std::span<std::uint8_t> out,
                                  Scratch& scratch) const {
  const frame::TensorHeader& header = body_->header;
  const std::size_t width = header.element_bytes();
  const std::uint32_t n = header.chunk_size(c);
  std::size_t streams = 0;
  std::size_t raw_planes = 0;
  for (std::size_t b = 0; b < width; ++b) {
    raw_planes += header.planes[b].mode == frame::PlaneMode::raw;
    if (header.planes[b].mode == frame::PlaneMode::coded)
      streams += streams_of(header.planes[b].value);
  }
  ByteReader in(body_->chunk(c), body_->chunk_offset(c));
  const ChunkParts parts = split_chunk(in, streams, 0, scratch, c);
  if (parts.escape_count != 0) refuse(c, "has escapes in pipeline planes");
  if (parts.raw.size() != raw_planes * n)
    refuse(c, "has the wrong number of raw bytes for its planes");
  SequenceCursor cursor{parts.streams.data(), scratch.sizes, {parts.raw, scratch.ahead}};
  std::uint8_t* symbols = Scratch::sized(scratch.compact, n);
  const std::uint8_t* raw = parts.raw.data();
  for (std::size_t b = 0; b < width; ++b) {
    const frame::PlaneParameters& plane = header.planes[b];
    const std::uint8_t* source = symbols;
    if (plane.mode == frame::PlaneMode::coded) {
      decode_sequence(first_, plane.value, n, cursor, symbols, c);
    } else if (plane.mode == frame::PlaneMode::constant) {
      std::fill_n(symbols, n, plane.value);
    } else {
      source = raw;
      raw += n;
    }
    if (width == 1)
      std::copy_n(source, n, out.data());
    else
      for (std::size_t i = 0; i < n; ++i) out[i * width + b] = source[i];
  }
}

#define GRADWIRE_DECODE(Word, Record)                                                              \
  template void TensorDecoder::decode_scaled<Word, Record>(std::uint64_t, std::span<std::uint8_t>, \
                                                           Scratch&) const;
GRADWIRE_DECODE(std::uint16_t, std::uint8_t)
GRADWIRE_DECODE(std::uint16_t, std::uint16_t)
GRADWIRE_DECODE(std::uint32_t, std::uint8_t)
GRADWIRE_DECODE(std::uint32_t, std::uint32_t)
GRADWIRE_DECODE(std::uint64_t, std::uint64_t)
#undef GRADWIRE_DECODE

}  // namespace gradwire::lossless
