#include "lossless/kernels/decoder.h"

#include <cstring>

#include "base/counted.h"
#include "lossless/chunk/chunk_parts.h"
#include "lossless/chunk/table_decoder.h"
#include "stages/entropy/integer_array.h"
#include "stages/split/records.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// Coded elements of tap 0: all, or those that the mask leaves.
std::size_t first_tap_count(const KernelParameters& p, std::size_t n, const std::uint8_t* mask) {
  if (mask == nullptr) return n / static_cast<std::size_t>(p.taps);
  std::size_t count = 0;
  const auto inner = static_cast<std::size_t>(p.inner);
  for (std::size_t group = 0; group < n; group += inner * static_cast<std::size_t>(p.taps)) {
    for (std::size_t i = group; i < group + inner; ++i) count += mask[i];
  }
  return count;
}

/// Reads a chunk's flag map, and returns how many of its n elements are not zero. scratch.coded
/// flags those.
std::size_t read_zero_map(ByteReader& in, std::size_t n, Scratch& scratch) {
  entropy::read_flags(in, n, scratch.coded, "flag map");
  scratch.coded.invert();
  return scratch.coded.count();
}

class KernelDecoder final : public TableDecoder {
 public:
  explicit KernelDecoder(const frame::TensorBody& body);

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    split::with_word(header().dtype, [&](auto word) {
      if constexpr (sizeof word < 8) decode_kernels<decltype(word)>(c, out, scratch);
    });
  }

 private:
  template <typename Word>
  void decode_kernels(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const;

  predict::Taps taps_;
  DecoderSet first_tap_, later_taps_, counts_;
};

KernelDecoder::KernelDecoder(const frame::TensorBody& body) : TableDecoder(body) {
  refuse_sections({frame::Section::scales, frame::Section::signs, frame::Section::dead});
  taps_ = read_kernel_taps(body);
  refuse_table_bases();
  const std::uint64_t elements = body.header.elements;
  const unsigned alphabet = predict::kernel_alphabet(taps_.effort);
  for (const frame::ChunkEntry& entry : body.index) {
    if (entry.kind != frame::ChunkKind::coded && entry.kind != frame::ChunkKind::mapped) continue;
    later_taps_.add(tables(), entry.table, alphabet, elements, "chunk table");
    first_tap_.add(tables(), entry.second, alphabet, elements, "table of tap 0");
    if (body.header.kernels.counted)
      counts_.add(tables(), entry.second + 1u, kCountAlphabet, elements, "table of counts");
  }
}

template <typename Word>
void KernelDecoder::decode_kernels(std::uint64_t c, std::span<std::uint8_t> out,
                                   Scratch& scratch) const {
  const frame::TensorHeader& header = body().header;
  const frame::ChunkEntry& entry = body().index[c];
  const KernelParameters& p = header.kernels;
  const std::uint32_t n = header.chunk_size(c);
  ByteReader in(body().chunk(c), body().chunk_offset(c));
  const std::size_t coded =
      entry.kind == frame::ChunkKind::mapped ? read_zero_map(in, n, scratch) : n;
  std::uint8_t* const mask = coded == n ? nullptr : Scratch::sized(scratch.mask, n);
  if (mask != nullptr) scratch.coded.unpack(mask);
  scratch.scales.resize(n / static_cast<std::size_t>(p.taps));
  entropy::read_integers(in, scratch.scales, -predict::kMaxKernelScale, predict::kMaxKernelScale,
                         "kernel scales");
  scratch.side_bytes = in.offset() - body().chunk_offset(c);

  const std::size_t streams = streams_of(entry.second) + streams_of(entry.table) +
                              (p.counted ? streams_of(entry.second + 1u) : 0);
  const ChunkParts parts = split_chunk(in, streams, sizeof(Word), scratch, c);
  SequenceCursor cursor{parts.streams.data(), scratch.sizes, {parts.raw, scratch.ahead}};
  std::uint8_t* symbols = Scratch::sized(scratch.compact, n);
  const std::size_t first = first_tap_count(p, n, mask);
  decode_sequence(first_tap_, entry.second, first, cursor, symbols, c);
  decode_sequence(later_taps_, entry.table, coded - first, cursor, symbols + first, c);

  const unsigned low_bits = p.kept - predict::kernel_fraction(header.dtype);
  predict::KernelInput<Word> input{symbols, nullptr, nullptr, parts.escapes.data(),
                                   parts.escape_count};
  std::size_t low_bytes = 0;
  if (p.counted) {
    std::uint8_t* second = Scratch::sized(scratch.second, n);
    decode_sequence(counts_, entry.second + 1u, coded, cursor, second, c);
    input.second = second;
  } else if (low_bits > 0) {
    low_bytes = split::record_bytes(coded, low_bits);
    if (low_bytes > parts.raw.size()) refuse(c, "has fewer raw bytes than its low bits need");
    Word* low = Scratch::sized<Word>(scratch.packed, n);
    const std::uint8_t* source = parts.raw.data() + (parts.raw.size() - low_bytes);
    split::unpack_records(source, coded, low_bits, low);
    const unsigned odd = coded * (low_bits % 8) % 8;
    if (odd != 0 && parts.raw.back() >> odd != 0) refuse(c, "has padding bits that are not zero");
    input.low = low;
  }
  SlackBitReader raw(parts.raw.first(parts.raw.size() - low_bytes));
  const bool aligned = reinterpret_cast<std::uintptr_t>(out.data()) % alignof(Word) == 0;
  Word* words =
      aligned ? reinterpret_cast<Word*>(out.data()) : Scratch::sized<Word>(scratch.words, n);
  const predict::KernelRun run{header.dtype, &p, &taps_, scratch.scales.data(), mask, n};
  if (!predict::restore_kernels(run, input, std::get<predict::KernelScratch<Word>>(scratch.kernels),
                                raw, words) ||
      !raw.at_exact_end()) {
    refuse(c, "has contradictory symbols, raw bits and escapes");
  }
  if (!aligned) std::memcpy(out.data(), words, out.size());
}

}  // namespace

predict::Taps read_kernel_taps(const frame::TensorBody& body) {
  check_presence(body, frame::Section::taps, true);
  ByteReader in = body[frame::Section::taps].reader();
  return predict::read_taps(in, static_cast<unsigned>(body.header.kernels.taps));
}

std::unique_ptr<ChunkDecoder> make_kernel_decoder(const frame::TensorBody& body) {
  return std::make_unique<KernelDecoder>(body);
}

}  // namespace gradwire::lossless
