#include "nccl/coding/piece_encoder.h"

#include "base/hash.h"
#include "lossless/fast/body_writer.h"
#include "lossless/sums/coder.h"
#include "lossless/sums/divisor.h"
#include "lossless/tensor_encoder.h"
#include "nccl/coding/block_table.h"
#include "nccl/coding/causes.h"
#include "nccl/coding/content.h"
#include "nccl/coding/strong_coders.h"

namespace gradwire::nccl {
namespace {

using history::Reason;
using transport::Effort;
using transport::Saving;
using transport::SentAs;

/// Coding fewer bytes costs more latency than it saves.
constexpr std::size_t kMinCodedBytes = std::size_t{8} << 10U;
constexpr std::size_t kMinConstantBytes = 64;
/// So many pieces are looked up in the parked histories. During the first few nothing is stored,
/// because that would end the search.
constexpr unsigned kMaxSearches = 4096, kSearchesBeforeStoring = 8;
/// These follow the order of transport::Obstacle.
constexpr std::array<std::optional<Reason>, 8> kRefusals{
    std::nullopt,
    Reason::warming_up,
    Reason::no_control_socket,
    Reason::control_socket_failed,
    Reason::no_history_at_peer,
    Reason::peer_is_behind,
    Reason::resent_too_often,
    Reason::long_round_trip,
};

bool is_constant(ByteSpan block) {
  return block.size() >= kMinConstantBytes &&
         std::memcmp(block.data(), &block[kConstantBytes], block.size() - kConstantBytes) == 0;
}

/// Takes a result of guess_dtype().
std::size_t data_kind_of(DType dtype) {
  constexpr transport::PerDataKind<DType> kKinds{DType::bf16, DType::f16, DType::f32};
  return static_cast<std::size_t>(std::ranges::find(kKinds, dtype) - kKinds.begin());
}

/// Returns the size of the tensor body in `out`, or that of `data` if it is not smaller.
std::size_t encode_tensor(ByteSpan data, DType dtype, std::span<std::uint8_t> out) {
  const std::array<std::uint64_t, 1> shape{data.size() / element_size(dtype)};
  if (lossless::encoded_bound(dtype, shape[0]) + lossless::kFastSlack > out.size())
    return data.size();
  thread_local lossless::FastMemory memory;
  // Hashing has read this piece, and would otherwise wait for the memory of the next one.
  memory.workers.resize(1);
  memory.workers[0].prefetch_distance() = data.size();
  const TensorView tensor{.dtype = dtype, .shape = shape, .data = data};
  return std::min(lossless::encode_fast(tensor, memory, out.data()), data.size());
}

struct CodedRun {
  BlockKind kind = BlockKind::tensor;
  std::size_t bytes = 0;  ///< This is the size of the data if coding has not made it smaller.
};

CodedRun encode_run(ByteSpan data, DType dtype, bool codes_sums, std::span<std::uint8_t> out) {
  const bool may_be_sums = codes_sums && dtype == DType::f32;
  if (const auto divisor = may_be_sums ? lossless::sums::find_divisor(data) : std::nullopt) {
    thread_local lossless::sums::Memory memory;
    const std::optional<std::size_t> bytes = lossless::sums::encode(data, *divisor, memory, out);
    if (bytes && *bytes < data.size()) return {.kind = BlockKind::sums, .bytes = *bytes};
  }
  return {.bytes = encode_tensor(data, dtype, out)};
}

/// Takes the blocks of a piece in order. Whole blocks wait, so that neighbors are coded together.
class PayloadWriter {
 public:
  PayloadWriter(const transport::OutgoingPiece& piece, std::span<std::uint8_t> out)
      : piece_(piece), out_(out), size_(block_count(piece.data.size()) * sizeof(BlockRecord)) {}

  void add_whole(history::Slot slot, Cause miss) {
    misses_[count_] = miss;
    table_[count_++] = {.segment = slot.segment, .page = slot.page};
    needs_table_ |= slot.segment != 0;
  }

  void add(BlockKind kind, SentAs sent_as, history::Slot slot, ByteSpan body) {
    needs_table_ = true;
    write_whole_blocks();
    const ByteSpan block = blocks_of(piece_.data, count_);
    result_.tally[sent_as] += block.size();
    if (sent_as == SentAs::delta) {
      result_.payloads[index_of(cause_of_delta(block, body.size()))] += body.size();
      result_.savings[Saving::deltas] += block.size() - body.size();
    } else {
      // The few bytes that describe such a block count as headers.
      const Saving saving =
          kind == BlockKind::constant ? Saving::constant_data : Saving::references;
      result_.savings[saving] += block.size();
    }
    table_[count_] = {.segment = slot.segment, .page = slot.page, .kind = kind};
    append(count_, body);
    first_waiting_ = ++count_;
  }

  transport::EncodedPiece finish(std::span<const std::uint64_t> hashes,
                                 const history::Trailer& trailer) {
    const bool has_trailer = uses_slots(table_) || trailer.note != history::Note::none;
    needs_table_ |= has_trailer;
    write_whole_blocks();
    if (needs_table_) {
      const ByteSpan table = bytes_of(std::span(table_).first(count_));
      std::ranges::copy(table, out_.begin());
      result_.checksum = hash64(table);
      if (has_trailer) {
        store(&out_[size_], trailer);
        result_.checksum = extend_checksum(result_.checksum, trailer);
        size_ += sizeof trailer;
      }
      result_.payload_bytes = size_;
    }
    for (const std::uint64_t hash : hashes)
      result_.checksum = extend_checksum(result_.checksum, hash);
    return result_;
  }

 private:
  void append(std::size_t block, ByteSpan body) {
    std::ranges::copy(body, &out_[size_]);
    table_[block].body_bytes = static_cast<std::uint32_t>(body.size());
    size_ += body.size();
  }

  void write_whole_blocks() {
    if (first_waiting_ == count_) return;
    const ByteSpan data = blocks_of(piece_.data, first_waiting_, count_ - first_waiting_);
    WholeBlocks run{.bytes = data.size(), .payload_bytes = data.size()};
    run.sent_as = code(data, run);
    count(run);
    // Without a table the piece goes to the socket straight from the message.
    if (run.sent_as == SentAs::coded || !needs_table_) return;
    for (std::size_t i = first_waiting_; i < count_; ++i) append(i, blocks_of(piece_.data, i));
  }

  /// Divides the payload of the waiting blocks among their causes.
  void count(const WholeBlocks& run) {
    result_.tally[run.sent_as] += run.bytes;
    result_.savings[Saving::compression] += run.bytes - run.payload_bytes;
    std::size_t rest = run.payload_bytes;
    for (std::size_t i = first_waiting_; i < count_; ++i) {
      const std::size_t share =
          i + 1 == count_ ? rest : run.payload_bytes * history::kBlockBytes / run.bytes;
      result_.payloads[index_of(cause_of_whole(misses_[i], run))] += share;
      rest -= share;
    }
  }

  /// Writes the waiting blocks as a tensor and describes that in `run`, or returns why it does not.
  SentAs code(ByteSpan data, WholeBlocks& run) {
    if (piece_.effort == Effort::none) return SentAs::turned_off;
    if (data.size() < kMinCodedBytes) return SentAs::too_small;
    if (piece_.effort == Effort::low) return SentAs::faster_uncoded;
    const auto start = transport::Clock::now();
    const std::optional<DType> dtype = guess_dtype(data);
    if (!dtype) return SentAs::incompressible;
    const std::size_t kind = data_kind_of(*dtype);
    if (result_.coding.input_bytes == 0) result_.data_kind = kind;
    if (const std::optional<SentAs> reason = piece_.uncoded_kinds.at(kind)) return *reason;
    CodedRun coded = encode_run(data, *dtype, piece_.codes_sums, out_.subspan(size_));
    if (result_.data_kind == kind) add_coding(result_.coding, data.size(), coded.bytes, start);
    if (piece_.tries_strong.tensor) try_strong(data, *dtype, coded);
    const std::size_t bytes = coded.bytes;
    if (bytes == data.size()) return SentAs::incompressible;
    for (std::size_t i = first_waiting_; i < count_; ++i) table_[i].kind = BlockKind::continued;
    table_[first_waiting_].kind = coded.kind;
    table_[first_waiting_].body_bytes = static_cast<std::uint32_t>(bytes);
    size_ += bytes;
    needs_table_ = true;
    run.dtype = dtype;
    run.payload_bytes = bytes;
    return SentAs::coded;
  }

  /// Replaces the body that was just written, if level 2 is smaller.
  void try_strong(ByteSpan data, DType dtype, CodedRun& coded) {
    const auto start = transport::Clock::now();
    const std::size_t fast_bytes = coded.bytes;
    if (const ByteSpan body = encode_strong_tensor(data, dtype); body.size() < fast_bytes) {
      std::ranges::copy(body, &out_[size_]);
      coded = {.bytes = body.size()};
    }
    add_coding(result_.strong_coding.tensor, fast_bytes, coded.bytes, start);
  }

  transport::OutgoingPiece piece_;
  std::span<std::uint8_t> out_;
  std::size_t size_;
  BlockTable table_{};
  std::array<Cause, kMaxBlocks> misses_{};  ///< of the whole blocks
  std::size_t count_ = 0, first_waiting_ = 0;
  bool needs_table_ = false;
  transport::EncodedPiece result_;
};

}  // namespace

PieceEncoder::PieceEncoder(std::shared_ptr<history::Monitor> monitor)
    : monitor_(std::move(monitor)), blocks_(monitor_ ? monitor_->registry().create() : nullptr) {}

PieceEncoder::~PieceEncoder() {
  if (monitor_) monitor_->registry().park(peer_, std::move(blocks_));
}

void PieceEncoder::on_loss(const transport::LostSegment& loss) {
  const Lock lock(mutex_);
  blocks_->on_loss(loss);
}

std::pair<std::shared_ptr<history::SentBlocks>, history::PieceCursor> PieceEncoder::begin(
    const transport::OutgoingPiece& piece, ByteSpan block, std::uint64_t hash) {
  const Lock lock(mutex_);
  if (searches_ < kMaxSearches) {
    history::Registry& registry = monitor_->registry();
    const auto parked = registry.adopt(peer_, history::fingerprint_of(block, hash), blocks_);
    if (parked) blocks_ = parked;
    searches_ = parked || !registry.has_parked(peer_) ? kMaxSearches : searches_ + 1;
  }
  history::PieceCursor cursor = blocks_->begin_piece(piece.message);
  cursor.offset = piece.offset;
  cursor.is_cpu_short = piece.effort == Effort::low;
  cursor.makes_deltas = piece.makes_deltas;
  cursor.refusal = kRefusals.at(static_cast<std::size_t>(piece.obstacle));
  if (searches_ < kSearchesBeforeStoring && !cursor.refusal) cursor.refusal = Reason::warming_up;
  cursor.may_store = piece.may_store && searches_ >= kSearchesBeforeStoring;
  return {blocks_, cursor};
}

transport::EncodedPiece PieceEncoder::encode(const transport::OutgoingPiece& piece,
                                             std::span<std::uint8_t> out) {
  using history::Choice;
  std::shared_ptr<history::SentBlocks> blocks;
  history::PieceCursor cursor;
  transport::CodingSample deltas;
  transport::CodingSample strong_deltas;
  const bool uses_history = monitor_ && piece.effort != Effort::none && !piece.is_repeat;
  PayloadWriter writer(piece, out);
  std::array<std::uint64_t, kMaxBlocks> hashes{};
  std::uint64_t needed_messages = 0;
  const std::size_t count = block_count(piece.data.size());
  for (std::size_t i = 0; i < count; ++i) {
    const ByteSpan block = blocks_of(piece.data, i);
    hashes[i] = hash64(block);
    if (piece.effort != Effort::none && is_constant(block)) {
      writer.add(BlockKind::constant, SentAs::coded, history::Slot(), block.first(kConstantBytes));
      continue;
    }
    Choice choice;
    if (uses_history && piece.skips_history) {
      history::statistics().missed[static_cast<std::size_t>(Reason::long_round_trip)] +=
          block.size();
    } else if (uses_history && block.size() >= history::kMinBlockBytes) {
      if (!blocks) std::tie(blocks, cursor) = begin(piece, block, hashes[i]);
      cursor.remaining_bytes = piece.data.size() - i * history::kBlockBytes - block.size();
      auto* const strong = piece.tries_strong.delta ? &strong_deltas : nullptr;
      if (!cursor.skips_rest) choice = blocks->choose(block, hashes[i], cursor, strong);
      if (choice.form == Choice::Form::whole)
        history::statistics().missed[static_cast<std::size_t>(choice.reason)] += block.size();
    }
    deltas += choice.delta.fast_coding;
    needed_messages = std::max(needed_messages, choice.needed_messages);
    if (choice.form == Choice::Form::reference) {
      writer.add(BlockKind::reference, SentAs::reference, choice.slot, {});
    } else if (choice.form == Choice::Form::delta) {
      const BlockKind kind = choice.delta.is_strong ? BlockKind::strong_delta : BlockKind::delta;
      writer.add(kind, SentAs::delta, choice.slot, choice.delta.body);
    } else {
      writer.add_whole(choice.slot, monitor_ ? cause_of(choice.reason) : Cause::history_off);
    }
  }
  const history::Trailer trailer = blocks ? blocks->take_trailer(cursor) : history::Trailer();
  transport::EncodedPiece result = writer.finish(std::span(hashes).first(count), trailer);
  result.needed_messages = needed_messages;
  result.delta_coding = deltas;
  result.strong_coding.delta = strong_deltas;
  return result;
}

}  // namespace gradwire::nccl
