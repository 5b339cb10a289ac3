#include "lossless/scaled/encoder.h"

#include <algorithm>
#include <cstring>
#include <numeric>
#include <optional>

#include "base/counted.h"
#include "base/simd/compact.h"
#include "base/simd/simd.h"
#include "lossless/chunk/chunk_parts.h"
#include "lossless/scaled/factor.h"
#include "lossless/scaled/side_info.h"
#include "stages/entropy/integer_array.h"
#include "stages/split/records.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// A chunk's symbols and records, without what its side information locates.
template <typename Record>
struct Symbolised {
  std::uint8_t* symbols = nullptr;
  std::size_t coded = 0;
  Record* records = nullptr;  ///< planes behind each other, if they lie in planes
  std::size_t record_count = 0;
  std::size_t escapes = 0;
};

void alternate(const std::uint8_t* __restrict first, const std::uint8_t* __restrict second,
               std::size_t n, std::uint8_t* __restrict both) noexcept {
  for (std::size_t i = 0; i < n; ++i) {
    both[2 * i] = first[i];
    both[2 * i + 1] = second[i];
  }
}

template <typename Word, typename Record>
class ScaledEncoder final : public ChunkEncoder {
 public:
  ScaledEncoder(const TensorView& tensor, Plan& plan)
      : ChunkEncoder(tensor, plan),
        kept_(ChunkEncoder::keeps_chunks(1) ? static_cast<std::size_t>(plan.header.chunk_count())
                                            : 0) {}

  /// Corrections are the last sequence.
  std::size_t sequences() const noexcept override {
    return (has_second() ? 2 : 1) + (has_factor() ? 1 : 0);
  }
  /// Pair codes need the pairs that occur; single ones can spare a code for each of their symbols.
  bool counts_by_sample() const noexcept override { return alphabet() > 16; }
  bool keeps_chunks(std::size_t part) const noexcept override {
    return !kept_.empty() && (part == 1 || !is_sliced());
  }
  void floor_counts(Histograms& histograms) const noexcept override {
    histograms.floor(0, alphabet());
    if (alphabet() <= 16) histograms.floor_pairs(alphabet());
    if (has_second()) histograms.floor(1, kCountAlphabet);
    if (has_factor()) histograms.floor(sequences() - 1, kUsedCorrections);
  }

  void count(std::uint64_t c, std::size_t part, Scratch& scratch,
             Histograms& histograms) const override {
    if (is_constant(c)) return;
    if (part > 1 && is_sliced()) return count_slices(c, part, scratch, histograms);
    const Symbolised<Record> chunk = symbolise(c, 0, plan_->header.chunk_size(c), scratch);
    if (keeps_chunks(part)) kept_[c] = chunk;
    count_symbols({chunk.symbols, chunk.coded}, part, histograms);
    count_records(chunk, part, scratch, histograms);
  }

  void choose_tables(std::span<const Histograms> groups, const CompressOptions& options) override {
    for (std::size_t g = 0; g < groups.size(); ++g)
      plan_->tables.push_back(symbol_table(g, groups[g], options));
    if (sequences() == 1) return;
    Histograms histograms = groups.front();
    for (const Histograms& group : groups.subspan(1)) histograms.add(group);
    const auto parts = static_cast<unsigned>(plan_->header.chunk_count());
    const unsigned shift = histograms.shift();
    const std::uint64_t raw_bits = (plan_->header.elements >> shift) * parameters().record_bits();
    if (has_second()) {
      const auto v = narrow(histograms.single[1], shift);
      const entropy::Counts second{std::span(v).first(kCountAlphabet), {}};
      plan_->tables.push_back(choose_for_options(second, options, raw_bits, parts).table);
      plan_->second = static_cast<std::uint8_t>(groups.size());
    }
    if (has_factor()) {
      const auto corrections = narrow(histograms.single.back(), shift);
      plan_->header.correction_table = static_cast<std::uint8_t>(plan_->tables.size());
      plan_->tables.push_back(
          choose_for_options({corrections, {}}, options, raw_bits, parts).table);
    }
  }

  void make_coders() override {
    for (const entropy::Table& table : plan_->tables)
      coders_.push_back(
          entropy::make_encoder(table, plan_->header.elements / plan_->group_count()));
  }

  void write_sections(ByteWriter& out) const override {
    if (has_dead(plan_->grid))
      frame::write_section(frame::Section::dead, write_dead(plan_->grid), out);
    if (parameters().has_scales) frame::write_section(frame::Section::scales, plan_->scales, out);
    if (parameters().sign_mode == SignMode::rank_one)
      frame::write_section(frame::Section::signs, plan_->signs, out);
  }

 protected:
  bool encode_coded(std::uint64_t c, Scratch& scratch, std::size_t limit, Bytes& out,
                    EncodedChunk& result) const override {
    const Symbolised<Record> chunk = c < kept_.size() && kept_[c]
                                         ? *kept_[c]
                                         : symbolise(c, 0, plan_->header.chunk_size(c), scratch);
    const bool is_mapped = write_zero_map(scratch);
    const unsigned streams_log2 = plan_->header.streams_log2;
    scratch.streams.clear();
    scratch.sizes.clear();
    const std::uint8_t group = plan_->group_of(c);
    if (!append_sequence(*coders_[group], plan_->tables[group], streams_log2, chunk.symbols,
                         chunk.coded, scratch))
      return false;
    if (has_second()) {
      if (!append_sequence(*coders_[plan_->second], plan_->tables[plan_->second], streams_log2,
                           scratch.second.data(), chunk.record_count, scratch)) {
        return false;
      }
    }
    if (has_factor() && !append_sequence(*coders_.back(), plan_->tables.back(), streams_log2,
                                         scratch.corrections.data(), chunk.record_count, scratch)) {
      return false;
    }
    result.entry.kind = is_mapped ? frame::ChunkKind::mapped : frame::ChunkKind::coded;
    result.entry.table = group;
    result.entry.second = plan_->second;
    result.side_bytes = scratch.side.size();
    return join_chunk(scratch, raw_bytes(chunk, scratch), chunk.escapes, limit, out);
  }

 private:
  static constexpr bool kInPlanes = sizeof(Record) == 1;
  static constexpr std::size_t kPlanes =
      kInPlanes ? std::tuple_size_v<predict::RecordPlanes<Word>> : 1;  ///< at most

  const ScaledParameters& parameters() const noexcept { return plan_->header.scaled; }
  bool has_second() const noexcept { return frame::has_second_sequence(plan_->header); }
  bool has_factor() const noexcept { return sizeof(Word) == 4 && plan_->header.factor != 0; }
  std::uint8_t zero_symbol() const noexcept {
    return static_cast<std::uint8_t>(parameters().zero_symbol());
  }
  bool omits_zeros() const noexcept { return plan_->map_zeros || has_dead(plan_->grid); }
  /// Whether a sample is symbolised on its own. A smaller tensor has too few slices to be judged by
  /// them, and its symbols stay in the cache until they are coded.
  bool is_sliced() const noexcept { return plan_->header.elements >= 4 * frame::kMaxChunkElements; }
  /// Of the primary sequence.
  unsigned alphabet() const noexcept {
    return parameters().joint ? kCountAlphabet : parameters().alphabet();
  }

  /// Counts one of every `part` slices. Which one follows the multiples of the golden ratio, so
  /// that the sample reaches all columns, whatever the length of the rows.
  void count_slices(std::uint64_t c, std::size_t part, Scratch& scratch,
                    Histograms& histograms) const {
    constexpr std::size_t kSlice = 512;
    constexpr std::uint32_t kGoldenRatio = 0x9E3779B9;  // This is its fraction, times 2^32.
    const std::size_t n = plan_->header.chunk_size(c), stride = part * kSlice;
    auto turn =
        static_cast<std::uint32_t>(c * plan_->header.chunk_elements / stride * kGoldenRatio);
    Bytes symbols;
    symbols.reserve(n / part + kSlice);
    for (std::size_t first = 0; first < n; first += stride, turn += kGoldenRatio) {
      const std::size_t at =
          first + static_cast<std::size_t>(std::uint64_t{turn} * part >> 32) * kSlice;
      if (at >= n) break;
      const Symbolised<Record> slice = symbolise(c, at, std::min(kSlice, n - at), scratch);
      symbols.insert(symbols.end(), slice.symbols, slice.symbols + slice.coded);
      count_records(slice, 1, scratch, histograms);
    }
    count_symbols(symbols, 1, histograms);
  }

  void count_symbols(ByteSpan symbols, std::size_t part, Histograms& histograms) const {
    if (alphabet() > 16) return histograms.add(0, symbols, part);
    plan_->header.chunk_count() > 1 ? histograms.estimate_pairs(symbols)
                                    : histograms.add_pairs(symbols);
  }

  /// Counts the sequences that have a symbol for each record.
  void count_records(const Symbolised<Record>& chunk, std::size_t part, Scratch& scratch,
                     Histograms& histograms) const {
    if (has_second()) histograms.add(1, {scratch.second.data(), chunk.record_count}, part);
    if (has_factor())
      histograms.add(sequences() - 1, {scratch.corrections.data(), chunk.record_count}, part);
  }

  entropy::Table symbol_table(std::size_t group, const Histograms& histograms,
                              const CompressOptions& options) const {
    unsigned parts = 0;
    std::uint64_t elements = 0;
    for (std::uint64_t c = 0; c < plan_->header.chunk_count(); ++c) {
      if (plan_->group_of(c) != group) continue;
      ++parts;
      elements += plan_->header.chunk_size(c);
    }
    const unsigned shift = histograms.shift();
    const auto single = narrow(histograms.single[0], shift);
    const auto pairs = narrow(histograms.pairs, shift);
    entropy::Counts counts{std::span(single).first(alphabet()), {}};
    if (alphabet() <= 16) counts.pairs = pairs;
    // A zero symbol has no raw bits. Where most symbols are zeros, that makes ANS worth its time.
    std::uint64_t records = elements >> shift;
    if (parameters().has_zero && !parameters().joint)
      records = std::accumulate(single.begin(), single.end(), 0ULL) - single[zero_symbol()];
    const std::uint64_t raw_bits = records * parameters().record_bits();
    const entropy::GennormLayout layout{parameters().step_log2,
                                        parameters().sign_mode != SignMode::raw};
    entropy::Table table = choose_for_options(counts, options, raw_bits, parts, layout).table;
    table.base = plan_->base_of(group);
    return table;
  }

  /// Records as the frame has them: planes already are, but for the bits of the last.
  ByteSpan raw_bytes(const Symbolised<Record>& chunk, Scratch& scratch) const {
    if (parameters().counted) return scratch.raw;
    const unsigned q = parameters().record_bits();
    const std::size_t n = chunk.record_count;
    if constexpr (kInPlanes) {
      Record* const last = chunk.records + q / 8 * n;
      if (q % 8 != 0) split::pack_records(last, n, q % 8, last);
      return {chunk.records, split::record_bytes(n, q)};
    }
    scratch.raw.resize(split::record_room(n, q));
    split::pack_records(chunk.records, n, q, scratch.raw.data());
    scratch.raw.resize(split::record_bytes(n, q));
    return scratch.raw;
  }

  /// Takes n elements of chunk c, from its element `at` on.
  Symbolised<Record> symbolise(std::uint64_t c, std::size_t at, std::size_t n,
                               Scratch& scratch) const {
    const std::uint64_t first = c * plan_->header.chunk_elements + at;
    const Word* words = load_words(*tensor_, first, n, Scratch::of<Word>(scratch.packed));
    const bool drops_words = predict::ignores_positions(parameters());
    if (drops_words && locate_zeros<Word>({words, n}, 0, first, scratch)) {
      Word* const others = Scratch::sized<Word>(scratch.packed, n);
      compact(words, scratch.coded, others);
      words = others;
      n = scratch.coded.count();
    }
    words = words_to_code({words, n}, scratch);
    Symbolised<Record> chunk = predict_symbols({words, n}, first, plan_->group_of(c), scratch);
    const bool has_gaps =
        !drops_words && locate_zeros(ByteSpan(chunk.symbols, n), zero_symbol(), first, scratch);
    if (parameters().counted) pack_counted({words, n}, scratch);
    drop_zeros(has_gaps, chunk, scratch);
    if (parameters().joint) join_counts(scratch, chunk);
    return chunk;
  }

  /// Interleaves the symbols with the counts in scratch.second.
  void join_counts(Scratch& scratch, Symbolised<Record>& chunk) const {
    const std::uint8_t* counts = scratch.second.data();
    std::uint8_t* both = Scratch::sized(scratch.joint, 2 * chunk.coded);
    simd::dispatch([&] { alternate(chunk.symbols, counts, chunk.coded, both); });
    chunk.symbols = both;
    chunk.coded *= 2;
  }

  /// Flags the elements that get a symbol in scratch.coded, and returns whether any gets none.
  /// Those are the zeros of the flag map, and of dead rows and columns.
  template <typename T>
  bool locate_zeros(std::span<const T> values, T zero, std::uint64_t first,
                    Scratch& scratch) const {
    if (!omits_zeros()) return false;
    if (plan_->map_zeros) {
      mark_live(plan_->grid, parameters(), first, values.size(), scratch.live);
      scratch.coded.mark_unequal(values, zero);
    } else {
      mark_live(plan_->grid, parameters(), first, values.size(), scratch.coded);
    }
    return !scratch.coded.is_full();
  }

  /// Writes the flag map to scratch.side, if the chunk has zeros that need one.
  bool write_zero_map(Scratch& scratch) const {
    scratch.side.clear();
    if (!plan_->map_zeros || scratch.coded.count() == scratch.live.count()) return false;
    compact(scratch.coded, scratch.live, scratch.flag_map);
    scratch.flag_map.invert();
    ByteWriter writer(scratch.side);
    entropy::write_flags(scratch.flag_map, writer);
    return true;
  }

  /// Returns the words, or with a factor their quotients; it then fills scratch.corrections.
  const Word* words_to_code(std::span<const Word> words, Scratch& scratch) const {
    if constexpr (sizeof(Word) == 4) {
      if (has_factor()) {
        Word* quotients = Scratch::sized<Word>(scratch.words, words.size());
        remove_factor(bytes_of(words), plan_->header.factor, quotients,
                      Scratch::sized(scratch.corrections, words.size()));
        return quotients;
      }
    }
    return words.data();
  }

  /// Gives every word a symbol and a record.
  Symbolised<Record> predict_symbols(std::span<const Word> words, std::uint64_t first,
                                     std::size_t group, Scratch& scratch) const {
    const std::size_t n = words.size();
    std::uint8_t* symbols = Scratch::sized(scratch.symbols, n);
    Record* records = Scratch::sized<Record>(scratch.records, split::record_room(n, 8 * kPlanes));
    scratch.escapes.clear();
    const predict::ScaledRun run{float_format(tensor_->dtype), &parameters(), &plan_->grid,
                                 plan_->base_of(group),        first,         n};
    const std::size_t escapes = predict::apply_scaled(run, words.data(), omits_zeros(), symbols,
                                                      place_records(records, n), scratch.escapes);
    return {symbols, n, records, n, escapes};
  }

  /// Drops the records of all zeros, and with `has_gaps` the symbols that scratch.coded lacks.
  /// Joint counts stay with their symbols.
  void drop_zeros(bool has_gaps, Symbolised<Record>& chunk, Scratch& scratch) const {
    if (parameters().has_zero && (!parameters().joint || has_factor())) {
      drop_records(mark_nonzero(chunk, scratch), chunk, scratch);
    } else if (has_gaps) {
      drop_records(scratch.coded, chunk, scratch);
    }
    if (!has_gaps) return;
    compact(chunk.symbols, scratch.coded, chunk.symbols);
    if (parameters().joint) compact(scratch.second.data(), scratch.coded, scratch.second.data());
    chunk.coded = scratch.coded.count();
  }

  void drop_records(const Bitmap& nonzero, Symbolised<Record>& chunk, Scratch& scratch) const {
    if (nonzero.is_full()) return;
    chunk.record_count = nonzero.count();
    if (has_second()) compact(scratch.second.data(), nonzero, scratch.second.data());
    if (has_factor()) compact(scratch.corrections.data(), nonzero, scratch.corrections.data());
    if (parameters().counted) return;
    const std::size_t planes = kInPlanes ? predict::record_planes(parameters()) : 1;
    for (std::size_t k = 0; k < planes; ++k)
      compact(chunk.records + k * nonzero.size(), nonzero, chunk.records + k * nonzero.count());
  }

  const Bitmap& mark_nonzero(const Symbolised<Record>& chunk, Scratch& scratch) const {
    scratch.nonzero.mark_unequal(ByteSpan(chunk.symbols, chunk.coded), zero_symbol());
    return scratch.nonzero;
  }

  /// What the predictor takes: where words lie, or planes of n bytes.
  static auto place_records(Record* records, std::size_t n) {
    if constexpr (kInPlanes) {
      predict::RecordPlanes<Word> planes;
      for (std::size_t k = 0; k < kPlanes; ++k) planes[k] = records + k * n;
      return planes;
    } else {
      return records;
    }
  }

  /// Fills scratch.second with a count for each word, and scratch.raw.
  void pack_counted(std::span<const Word> words, Scratch& scratch) const {
    if constexpr (sizeof(Word) <= 4) {
      const ScaledParameters& p = parameters();
      const split::CountedCut cut{
          .shape = {.rest = p.rest_bits(), .lo = p.low_count},
          .dropped = float_format(tensor_->dtype).fraction_bits - p.kept,
          .has_sign = p.sign_mode == SignMode::raw,
          .skips_zeros = p.has_zero || omits_zeros(),
      };
      std::uint8_t* counts = Scratch::sized(scratch.second, words.size() + kCompactRoom);
      scratch.raw.resize(split::record_room(words.size(), p.record_bits()));
      scratch.raw.resize(split::pack_counted(words, cut, counts, scratch.raw.data()));
    }
  }

  std::vector<std::shared_ptr<const entropy::SequenceEncoder>> coders_;
  mutable std::vector<std::optional<Symbolised<Record>>> kept_;
};

}  // namespace

std::unique_ptr<ChunkEncoder> make_scaled_encoder(const TensorView& tensor, Plan& plan) {
  const bool in_planes = predict::encodes_in_planes(float_format(tensor.dtype), plan.header.scaled);
  return split::with_record(
      tensor.dtype, in_planes, [&](auto word, auto record) -> std::unique_ptr<ChunkEncoder> {
        return std::make_unique<ScaledEncoder<decltype(word), decltype(record)>>(tensor, plan);
      });
}

}  // namespace gradwire::lossless
