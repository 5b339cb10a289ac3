// Means of integers of a table, summed as they are, after a rotation (THC).
// In: a bucket's memory and its tensors' coders.
// Out: an exchange; in the end the means lie in the bucket.
// Assumes: what is given by reference outlives it. Rounds: tensors that go exactly, if there are
// any; the largest norm of each block over ranks; the sums of the table's integers. With few ranks
// the last round gathers table indices instead, which takes fewer bytes and gives the same sums.
#include "methods/method.h"

#include <algorithm>
#include <bit>

#include "base/numeric/power_blocks.h"
#include "exchange/lossy/rounds.h"
#include "exchange/protocol/flows.h"
#include "exchange/protocol/stats.h"
#include "lossy/transform/hadamard.h"
#include "methods/experimental/thc/lanes.h"
#include "methods/experimental/thc/thc.h"

namespace gradwire::lossy {
namespace {

using namespace exchange;

struct ThcOptions {
  TableOptions table;
  std::size_t rotation = 0;  ///< values per Hadamard block
};

class TableSumRounds final : public LossyRounds {
 public:
  TableSumRounds(const LossyCall& call, const ThcOptions& options, const TableQuantiser& quantiser);

 private:
  /// Values that are worked on at a time, so that they stay in a cache: whole blocks of a tensor
  /// and whole words. Where their norms and words begin.
  struct Item {
    LossyPart part;
    std::size_t first = 0;  ///< element of the tensor
    PowerBlocks blocks;
    std::size_t first_norm = 0, first_word = 0;
  };
  class IndexGather;
  enum class Round : std::uint8_t { exact, norms, words, end };

  void prepare(std::size_t round) override;
  std::unique_ptr<Exchange> make(std::size_t round) override;
  void finish() override;

  Round round_of(std::size_t round) const noexcept;
  /// Cuts a tensor into items, whose norms and words stand behind so many others.
  void add_items(const LossyPart& tensor, std::size_t& norms, std::size_t& words);
  void measure();
  /// An item's packed indices, which take the place of its words when they are gathered.
  std::span<std::uint8_t> indices_of(const Item& item);
  void quantise(const Item& item);
  void decode(const Item& item);
  void decode_gathered(const Item& item, std::span<const Payload> payloads, std::size_t offset);
  void place_rotated(const Item& item);
  std::span<const float> norms_of(const Item& item);

  ThcOptions options_;
  const TableQuantiser& quantiser_;
  Lanes lanes_;
  bool gathers_;
  std::vector<Item> items_;
  std::vector<std::int64_t> norms_;
  std::vector<std::int32_t> words_;
  std::vector<float> rotated_, item_norms_;
  std::vector<std::uint8_t> entries_, indices_;
  std::vector<std::uint32_t> sums_;
};

/// The values of an item are a multiple of three times this, or of three of the largest blocks:
/// words hold 4, 3, 2 or 1 of them, and so none has values of two items.
constexpr std::size_t kLeastBlocks = 4096;

/// Per value a gather sends (W - 1) `bits` bits, an all-reduce of bytes 2 (W - 1) / W times 8.
bool gather_is_smaller(const TableOptions& table, unsigned world) noexcept {
  return world > 1 && table.bits * world < 16 && table.top * world <= UINT8_MAX;
}

/// Quantises and decodes piece by piece, so that both overlap with the transfer.
class TableSumRounds::IndexGather final : public TurnHandler {
 public:
  explicit IndexGather(TableSumRounds& rounds) : rounds_(&rounds) {}

  std::size_t pieces() const { return (rounds_->items_.size() + kItems - 1) / kItems; }
  std::size_t pieces_to(unsigned /*peer*/) const override { return pieces(); }
  std::size_t pieces_from(unsigned /*peer*/) const override { return pieces(); }
  std::size_t bound_from(unsigned /*peer*/, std::size_t k) const override { return bytes(k); }
  bool broadcasts() const override { return true; }

  std::size_t write(unsigned /*peer*/, std::size_t k, PayloadWriter& out) override {
    ExchangeStats& stats = rounds_->work_.stats;
    const Timer timer(stats.encode_s);
    std::uint8_t* to = out.reserve(bytes(k));
    for (const Item& item : items(k)) {
      rounds_->quantise(item);
      to = std::ranges::copy(rounds_->indices_of(item), to).out;
    }
    return bytes(k);
  }

  void read(std::size_t k, std::span<const Payload> payloads) override {
    const Timer timer(rounds_->work_.stats.decode_s);
    for (const Payload& payload : payloads)
      if (payload.bytes.size() != bytes(k))
        exchange::fail_from(payload.peer, ErrorKind::corrupt,
                            "{} bytes of table indices, {} expected", payload.bytes.size(),
                            bytes(k));
    std::size_t offset = 0;
    for (const Item& item : items(k)) {
      rounds_->decode_gathered(item, payloads, offset);
      offset += rounds_->indices_of(item).size();
    }
  }

 private:
  static constexpr std::size_t kItems = 32;  ///< per piece

  std::span<const Item> items(std::size_t k) const {
    const auto rest = std::span(rounds_->items_).subspan(k * kItems);
    return rest.first(std::min(kItems, rest.size()));
  }
  std::size_t bytes(std::size_t k) const {
    std::size_t total = 0;
    for (const Item& item : items(k)) total += rounds_->indices_of(item).size();
    return total;
  }

  TableSumRounds* rounds_;
};

TableSumRounds::TableSumRounds(const LossyCall& call, const ThcOptions& options,
                               const TableQuantiser& quantiser)
    : LossyRounds(call),
      options_(options),
      quantiser_(quantiser),
      lanes_(lanes_for(quantiser.table().top, call.world)),
      gathers_(gather_is_smaller(options.table, call.world)) {
  std::size_t norms = 0, words = 0;
  for (const LossyPart& tensor : call.tensors)
    if (!work_.is_exact(tensor)) add_items(tensor, norms, words);
  norms_.resize(norms);
  if (auto& spare = work_.memory.spare_words; !spare.empty()) {
    words_ = std::move(spare.front());  // buckets tend to finish in the order in which they start
    spare.erase(spare.begin());
  }
  words_.resize(words);
  start();
}

void TableSumRounds::add_items(const LossyPart& tensor, std::size_t& norms, std::size_t& words) {
  const std::size_t most = 3 * std::max(options_.rotation, kLeastBlocks);
  for (std::uint64_t at = 0; at < tensor.n; at += most) {
    const std::uint64_t n = std::min<std::uint64_t>(most, tensor.n - at);
    const LossyPart part = range_of(tensor, at, n);
    const PowerBlocks blocks(static_cast<std::size_t>(n), options_.rotation);
    items_.push_back({part, at, blocks, norms, words});
    norms += blocks.count();
    words += gathers_ ? (index_bytes(blocks.padded(), options_.table.bits) + 3) / 4
                      : word_count(lanes_, blocks.padded());
  }
}

TableSumRounds::Round TableSumRounds::round_of(std::size_t round) const noexcept {
  const std::size_t at = round + (has_exact_tensors() ? 0 : 1);
  return static_cast<Round>(std::min<std::size_t>(at, items_.empty() && at > 0 ? 3 : at));
}

void TableSumRounds::prepare(std::size_t round) {
  const Timer timer(work_.stats.encode_s);
  if (round_of(round) == Round::norms) {
    for (const LossyPart& tensor : work_.tensors)
      if (!work_.is_exact(tensor)) work_.take(tensor);
    measure();
  }
  if (round_of(round) == Round::words && !gathers_)
    for (const Item& item : items_) quantise(item);
}

std::unique_ptr<Exchange> TableSumRounds::make(std::size_t round) {
  switch (round_of(round)) {
    case Round::exact:
      return start_exact_tensors(round);
    case Round::norms:
      return start_additive(Reduction::i64_max, norms_, round);
    case Round::words:
      if (gathers_) return start_gather(std::make_unique<IndexGather>(*this), round);
      return start_additive(Reduction::i32_sum, words_, round, lanes_.most);
    case Round::end:
      break;
  }
  return nullptr;
}

std::span<std::uint8_t> TableSumRounds::indices_of(const Item& item) {
  return {reinterpret_cast<std::uint8_t*>(&words_[item.first_word]),
          index_bytes(item.blocks.padded(), options_.table.bits)};
}

void TableSumRounds::measure() {
  for (const Item& item : items_) {
    const std::span<const float> values = work_.values(item.part);
    if (!measure_norms(values, item.blocks, item_norms_))
      item.part.coder->refuse(feedback::gradient_of(values), item.first);
    std::ranges::transform(
        item_norms_, norms_.begin() + static_cast<std::ptrdiff_t>(item.first_norm),
        [](float norm) { return std::int64_t{std::bit_cast<std::uint32_t>(norm)}; });
  }
}

std::span<const float> TableSumRounds::norms_of(const Item& item) {
  item_norms_.resize(item.blocks.count());
  for (std::size_t k = 0; k < item_norms_.size(); ++k)
    item_norms_[k] = std::bit_cast<float>(static_cast<std::uint32_t>(norms_[item.first_norm + k]));
  return item_norms_;
}

void TableSumRounds::quantise(const Item& item) {
  TensorCoder& coder = *item.part.coder;
  const std::span<const float> norms = norms_of(item);
  const std::uint64_t step = work_.step.step, rotation = coder.seed_of(step, true);
  rotated_.resize(item.blocks.padded());
  rotate_to(work_.values(item.part), item.blocks, rotation, rotated_, item.first);
  entries_.assign(item.blocks.padded(), 0);
  const Draws draws{coder.seed_of(step, false), item.first};
  if (gathers_) {
    indices_.resize(entries_.size());
    quantiser_.quantise(rotated_, item.blocks, norms, draws, indices_);
    pack_indices(indices_, options_.table.bits, indices_of(item));
    if (coder.has_feedback()) quantiser_.add_byte_entries(indices_, entries_);
    work_.stats.lossy.values += indices_of(item).size();
  } else {
    const auto words =
        std::span(words_).subspan(item.first_word, word_count(lanes_, entries_.size()));
    quantiser_.quantise_to_entries(rotated_, item.blocks, norms, draws, entries_);
    pack_entries(entries_, lanes_, words);
    work_.stats.lossy.values += words.size_bytes();
  }
  if (coder.has_feedback()) {
    quantiser_.decode(entries_, item.blocks, norms, rotated_);
    rotate_back_to(rotated_, item.blocks, rotation, rotated_, item.first);
    coder.note_sent(item.first, std::span(rotated_).first(item.blocks.values()));
  }
  work_.stats.lossy.elements += item.part.n;
  work_.stats.lossy.asked += item.part.n;
  work_.stats.lossy.selected += item.part.n;
  work_.stats.lossy.values += 8 * item.blocks.count();
}

void TableSumRounds::decode(const Item& item) {
  sums_.resize(item.blocks.padded());
  unpack_sums(std::span(words_).subspan(item.first_word, word_count(lanes_, sums_.size())), lanes_,
              sums_);
  rotated_.resize(item.blocks.padded());
  quantiser_.decode(sums_, work_.world, item.blocks, norms_of(item), rotated_);
  place_rotated(item);
}

void TableSumRounds::decode_gathered(const Item& item, std::span<const Payload> payloads,
                                     std::size_t offset) {
  entries_.assign(item.blocks.padded(), 0);
  indices_.resize(entries_.size());
  const auto add = [&](ByteSpan packed) {
    unpack_indices(packed, options_.table.bits, indices_);
    quantiser_.add_byte_entries(indices_, entries_);
  };
  const ByteSpan own = indices_of(item);
  add(own);
  for (const Payload& payload : payloads)
    from_peer(payload.peer, [&] { add(payload.bytes.subspan(offset, own.size())); });
  rotated_.resize(entries_.size());
  quantiser_.decode(entries_, item.blocks, norms_of(item), rotated_, work_.world);
  place_rotated(item);
}

void TableSumRounds::place_rotated(const Item& item) {
  rotate_back_to(rotated_, item.blocks, item.part.coder->seed_of(work_.step.step, true), rotated_,
                 item.first);
  store_mean(std::span(rotated_).first(item.blocks.values()), item.part);
}

void TableSumRounds::finish() {
  const Timer timer(work_.stats.decode_s);
  place_exact_tensors();
  if (!gathers_)
    for (const Item& item : items_) decode(item);
  work_.memory.spare_words.push_back(std::move(words_));
}

class Thc final : public LossyMethod {
 public:
  Thc(Pipeline pipeline, const ThcOptions& options)
      : LossyMethod(std::move(pipeline)), options_(options) {}

  void prepare(unsigned world) override {
    quantiser_.emplace(options_.table);
    lanes_for(options_.table.top, world);  // throws if there are too many ranks
  }
  ExchangeFactory plan(const LossyLayout& /*layout*/) override {
    return [this](const LossyCall& call) {
      return std::make_unique<TableSumRounds>(call, options_, *quantiser_);
    };
  }

 private:
  ThcOptions options_;
  std::optional<TableQuantiser> quantiser_;
};

}  // namespace

MethodPtr make_thc(Spec& spec) {
  spec.describe("Random rotation, then table indices that are summed as integers",
                "unbiased except for clipping", "Li et al. 2024 (THC)");
  spec.mark_experimental();
  ThcOptions options;
  TableOptions& table = options.table;
  table.bits = spec.integer("bits", "4", 1, 8, "bits per table index");
  table.top = spec.integer(
      "top", "31", 1, 255,
      "largest table entry, at least 2^bits - 1; sums take 8 bits while top * ranks <= 254");
  table.clipped = spec.number("clipped", "0.00390625", 1e-6, 0.5, "fraction of values clipped");
  options.rotation = read_rotation(spec, "1024", PowerBlocks::kMost,
                                   "values per Hadamard block and norm; 0: up to 2^23");
  if (options.rotation == 0) options.rotation = std::size_t{1} << 23U;
  if (const unsigned least = (1U << table.bits) - 1; table.top < least)  // entries are distinct
    fail(ErrorKind::invalid_argument, "top: {} given, at least {} needed for {} bits", table.top,
         least, table.bits);
  Pipeline pipeline;
  read_feedback(spec, pipeline);
  read_exemptions(spec, pipeline);
  return std::make_unique<Thc>(pipeline, options);
}

}  // namespace gradwire::lossy
