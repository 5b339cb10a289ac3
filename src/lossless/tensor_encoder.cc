#include "lossless/tensor_encoder.h"

#include <algorithm>
#include <cstring>

#include "base/hash.h"
#include "base/huge_pages.h"
#include "base/threads/in_order.h"
#include "base/threads/parallel.h"
#include "frame/tensor_body.h"
#include "lossless/chunk/chunk_encoder.h"
#include "lossless/hybrid_huffman/pipeline.h"
#include "lossless/hybrid_huffman/planner.h"
#include "lossless/kernels/encoder.h"
#include "lossless/planes/encoder.h"
#include "lossless/planning/planner.h"
#include "lossless/scaled/chunk_groups.h"
#include "lossless/scaled/encoder.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kCountedPart = 8;  ///< of many elements an eighth is counted
constexpr std::uint64_t kManyElements = 32768;
constexpr std::size_t kBatchBytes = std::size_t{4} << 20;

std::unique_ptr<ChunkEncoder> make_chunk_encoder(const TensorView& tensor, Plan& plan) {
  if (plan.header.pipeline == frame::Pipeline::scaled) return make_scaled_encoder(tensor, plan);
  if (plan.header.pipeline == frame::Pipeline::kernels) return make_kernel_encoder(tensor, plan);
  if (plan.header.pipeline == frame::Pipeline::hybrid_huffman)
    return make_hybrid_huffman_encoder(tensor, plan);
  return make_plane_encoder(tensor, plan);
}

std::size_t batch_size(const frame::TensorHeader& header, int threads) {
  if (threads <= 1) return 1;
  const std::size_t chunk = header.chunk_elements * header.element_bytes();
  return std::clamp<std::size_t>(kBatchBytes / chunk, static_cast<std::size_t>(threads), 64);
}

/// Returns each group's counts of one of `part` parts of the symbols.
std::span<Histograms> count_groups(const CompressOptions& options, const Plan& plan,
                                   std::size_t part, EncoderMemory& memory, bool kept,
                                   const ChunkEncoder& encoder) {
  const std::uint64_t chunks = plan.header.chunk_count();
  std::vector<Histograms>& counts = memory.counts;
  const std::size_t groups = plan.group_count();
  counts.resize(memory.workers * groups);
  for (Histograms& worker : counts) worker.clear(encoder.sequences());
  parallel_for(static_cast<std::size_t>(chunks), options.threads,
               [&](std::size_t c, std::size_t worker) {
                 encoder.count(c, part, memory.scratch[kept ? c : worker],
                               counts[worker * groups + plan.group_of(c)]);
               });
  for (std::size_t i = groups; i < counts.size(); ++i) counts[i % groups].add(counts[i]);
  return std::span(counts).first(groups);
}

/// Sections 1 to 6. An empty tensor has no encoder, nor have chunks that were coded elsewhere.
Bytes write_head(const Plan& plan, const ChunkEncoder* encoder) {
  Bytes payload;
  Bytes head;
  ByteWriter out(head);
  ByteWriter tensor(payload);
  frame::write_tensor_header(plan.header, tensor);
  frame::write_section(frame::Section::tensor, payload, out);
  if (encoder == nullptr) return head;
  if (!plan.tables.empty())
    frame::write_section(frame::Section::tables, write_tables(plan.tables), out);
  encoder->write_sections(out);
  return head;
}

class BodyWriter {
 public:
  BodyWriter(const TensorView& tensor, const CompressOptions& options, bool in_archive,
             EncoderMemory& memory, Bytes& out)
      : tensor_(tensor),
        options_(options),
        in_archive_(in_archive),
        memory_(memory),
        out_(out),
        start_(out.size()) {}

  /// Completes the plan's tables. The encoder may keep the chunks that it has counted.
  std::unique_ptr<ChunkEncoder> prepare(Plan& plan) {
    auto encoder = make_chunk_encoder(tensor_, plan);
    if (!plan.all_stored && plan.tables.empty() && encoder->sequences() > 0) {
      choose_tables(plan, *encoder);
    } else {
      reserve(plan, false);
    }
    encoder->make_coders();
    return encoder;
  }

  frame::ChunkEntry measure_chunk(const ChunkEncoder& encoder, std::size_t c, std::size_t worker) {
    memory_.pieces[worker].clear();
    return encoder.encode(c, memory_.scratch[worker], memory_.pieces[worker]).entry;
  }

  std::size_t measure(const Plan& plan, const ChunkEncoder& encoder) {
    index_.resize(plan.header.chunk_count());
    parallel_for(index_.size(), options_.threads, [&](std::size_t c, std::size_t worker) {
      index_[c] = measure_chunk(encoder, c, worker);
    });
    std::size_t chunk_bytes = 0;
    for (const frame::ChunkEntry& entry : index_) chunk_bytes += entry.length;
    const std::size_t trailer = trailer_bytes(plan);
    return write_front(plan, write_head(plan, &encoder), chunk_bytes).size() + chunk_bytes +
           (trailer > 0 ? frame::section_bytes(trailer) : 0);
  }

  void write(Plan& plan) {
    const std::uint64_t chunks = plan.header.chunk_count();
    const std::size_t batch = batch_size(plan.header, options_.threads);
    const auto encoder = prepare(plan);
    const Bytes head = write_head(plan, encoder.get());
    const std::size_t front = front_room(plan, head);
    // Chunks are at most stored: room for all of them now spares copies as the frame grows.
    const std::size_t room =
        start_ + front + tensor_.data.size() + frame::section_bytes(trailer_bytes(plan));
    reserve_output(out_, room);
    out_.resize(start_ + front);
    encode_chunks(*encoder, chunks, batch);
    finish(plan, head, front);
  }

  void wrap(const Plan& plan, std::vector<frame::ChunkEntry> index, ByteSpan chunks) {
    index_ = std::move(index);
    const Bytes head = write_head(plan, nullptr);
    const std::size_t front = write_front(plan, head, chunks.size()).size();
    out_.resize(start_ + front);
    ByteWriter(out_).bytes(chunks);
    finish(plan, head, front);
  }

  void write_empty(const frame::TensorHeader& header) {
    Plan plan;
    plan.header = header;
    const Bytes head = write_head(plan, nullptr);
    ByteWriter out(out_);
    const std::size_t trailer = options_.checksum ? frame::section_bytes(8) : 0;
    if (!in_archive_) frame::write_prelude(flags(), head.size() + trailer, out);
    out.bytes(head);
    if (!options_.checksum) return;
    Bytes sum(8);
    store(sum.data(), hash64(ByteSpan(out_).subspan(start_)));
    frame::write_section(frame::Section::trailer, sum, out);
  }

  std::size_t written() const noexcept { return out_.size() - start_; }

 private:
  std::uint16_t flags() const noexcept { return options_.checksum ? frame::kChecksums : 0; }

  void reserve(const Plan& plan, bool keeps_chunks) {
    kept_ = keeps_chunks;
    memory_.reserve(options_.threads, batch_size(plan.header, options_.threads),
                    kept_ ? plan.header.chunk_count() : 0);
  }

  void choose_tables(Plan& plan, ChunkEncoder& encoder) {
    if (options_.tables == Tables::hybrid) group_chunks(tensor_, plan);
    const bool by_sample = encoder.counts_by_sample() && plan.header.elements >= kManyElements;
    const std::size_t part = by_sample ? kCountedPart : 1;
    reserve(plan, encoder.keeps_chunks(part));
    const std::span totals = count_groups(options_, plan, part, memory_, kept_, encoder);
    for (Histograms& total : totals) {
      if (by_sample) total.scale(kCountedPart);
      if (by_sample || plan.reusable) encoder.floor_counts(total);
    }
    encoder.choose_tables(totals, options_);
  }

  void encode_chunks(const ChunkEncoder& encoder, std::uint64_t chunks, std::size_t batch) {
    index_.clear();
    side_.clear();
    if (batch == 1) {
      for (std::uint64_t c = 0; c < chunks; ++c) {
        const EncodedChunk coded = encoder.encode(c, memory_.scratch[kept_ ? c : 0], out_);
        index_.push_back(coded.entry);
        side_.push_back(coded.side_bytes);
      }
      return;
    }
    for (std::uint64_t first = 0; first < chunks; first += batch) {
      const auto n = static_cast<std::size_t>(std::min<std::uint64_t>(batch, chunks - first));
      std::vector<EncodedChunk> coded(n);
      InOrder pieces(n);
      parallel_for(n, options_.threads, [&](std::size_t k, std::size_t worker) {
        memory_.pieces[k].clear();
        coded[k] = encoder.encode(first + k, memory_.scratch[kept_ ? first + k : worker],
                                  memory_.pieces[k]);
        pieces.done(k, [&](std::size_t next) {
          index_.push_back(coded[next].entry);
          side_.push_back(coded[next].side_bytes);
          out_.insert(out_.end(), memory_.pieces[next].begin(), memory_.pieces[next].end());
        });
      });
    }
  }

  /// All that stands before the chunks.
  Bytes write_front(const Plan& plan, const Bytes& head, std::size_t chunk_bytes) const {
    Bytes index;
    ByteWriter index_writer(index);
    frame::write_index(index_, frame::has_second_sequence(plan.header), index_writer);
    const std::size_t trailer = trailer_bytes(plan);
    const std::size_t body = head.size() + frame::section_bytes(index.size()) +
                             frame::section_bytes(chunk_bytes) +
                             (trailer > 0 ? frame::section_bytes(trailer) : 0);
    Bytes front;
    ByteWriter writer(front);
    if (!in_archive_) frame::write_prelude(flags(), body, writer);
    writer.bytes(head);
    frame::write_section(frame::Section::index, index, writer);
    writer.u8(static_cast<std::uint8_t>(frame::Section::chunks));
    writer.varint(chunk_bytes);
    return front;
  }

  /// The front's size if every chunk were as long as its elements, and so no less than it will be;
  /// most lengths take as many bytes either way, and then no chunk has to move.
  std::size_t front_room(const Plan& plan, const Bytes& head) {
    const frame::TensorHeader& header = plan.header;
    index_.assign(static_cast<std::size_t>(header.chunk_count()), {});
    for (std::size_t c = 0; c < index_.size(); ++c) {
      index_[c].kind = frame::ChunkKind::coded;
      index_[c].length = header.chunk_size(c) * header.element_bytes();
      if (header.pipeline == frame::Pipeline::hybrid_huffman)
        index_[c].blocks = hybrid_huffman::block_count(header.chunk_size(c));
    }
    return write_front(plan, head, tensor_.data.size()).size();
  }

  std::size_t trailer_bytes(const Plan& plan) const noexcept {
    return frame::trailer_bytes(plan.header.chunk_count(), options_.checksum, in_archive_);
  }

  void finish(const Plan& plan, const Bytes& head, std::size_t room) {
    const std::size_t chunk_bytes = out_.size() - start_ - room;
    const Bytes front = write_front(plan, head, chunk_bytes);
    std::memcpy(out_.data() + start_, front.data(), front.size());
    if (front.size() != room) {
      std::memmove(out_.data() + start_ + front.size(), out_.data() + start_ + room, chunk_bytes);
      out_.resize(start_ + front.size() + chunk_bytes);
    }
    const std::size_t trailer = trailer_bytes(plan);
    if (trailer == 0) return;
    ByteWriter out(out_);
    frame::write_section(frame::Section::trailer, checksums(plan, front, trailer), out);
  }

  Bytes checksums(const Plan& plan, const Bytes& front, std::size_t size) const {
    Bytes sums(size, 0);
    if (!options_.checksum) return sums;
    const std::uint64_t head_hash = hash64(front);
    std::vector<std::size_t> offsets;
    std::size_t offset = start_ + front.size();
    for (const frame::ChunkEntry& entry : index_) {
      offsets.push_back(offset);
      offset += static_cast<std::size_t>(entry.length);
    }
    const std::size_t width = plan.header.element_bytes();
    parallel_for(index_.size(), options_.threads, [&](std::size_t c, std::size_t) {
      if (frame::checks_coded_bytes(plan.header.pipeline)) {
        const ByteSpan coded(out_.data() + offsets[c], index_[c].length);
        return store(sums.data() + 8 * c, frame::coded_checksum(head_hash, c, coded));
      }
      const ByteSpan decoded = tensor_.data.subspan(c * plan.header.chunk_elements * width,
                                                    plan.header.chunk_size(c) * width);
      store(sums.data() + 8 * c,
            frame::chunk_checksum(head_hash, c, decoded, {out_.data() + offsets[c], side_[c]}));
    });
    return sums;
  }

  const TensorView& tensor_;
  const CompressOptions& options_;
  bool in_archive_;
  EncoderMemory& memory_;
  Bytes& out_;
  std::size_t start_;
  bool kept_ = false;  ///< chunks stay in their scratch between counting and encoding
  std::vector<frame::ChunkEntry> index_;
  std::vector<std::size_t> side_;
};

}  // namespace

void EncoderMemory::reserve(int threads, std::size_t batch, std::uint64_t kept_chunks) {
  workers = static_cast<std::size_t>(std::max(threads, 1));
  const std::size_t wanted = std::max(workers, static_cast<std::size_t>(kept_chunks));
  if (scratch.size() < wanted) scratch.resize(wanted);
  if (pieces.size() < std::max(batch, workers)) pieces.resize(std::max(batch, workers));
}

struct BodySizer::State {
  State(const TensorView& tensor, const CompressOptions& options, bool in_archive, Plan& given,
        EncoderMemory& memory)
      : plan(given), writer(tensor, options, in_archive, memory, unused) {
    writer.prepare(plan);
    // A new encoder has kept no chunks, so it codes any of them again and in any scratch.
    encoder = make_chunk_encoder(tensor, plan);
    encoder->make_coders();
  }
  Plan& plan;
  Bytes unused;
  BodyWriter writer;
  std::unique_ptr<ChunkEncoder> encoder;
};

BodySizer::BodySizer(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                     Plan& plan, EncoderMemory& memory)
    : state_(std::make_unique<State>(tensor, options, in_archive, plan, memory)) {}
BodySizer::~BodySizer() = default;

std::size_t BodySizer::chunk_bytes(std::size_t c) {
  return state_->writer.measure_chunk(*state_->encoder, c, 0).length;
}

std::size_t BodySizer::total_bytes() {
  return state_->writer.measure(state_->plan, *state_->encoder);
}

void encode_tensor(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                   EncoderMemory& memory, Bytes& out) {
  if (is_fast(options)) {
    const std::size_t n = tensor.data.size() / element_size(tensor.dtype);
    reserve_output(out, out.size() + encoded_bound(tensor.dtype, n));
    return append_fast(tensor, options, in_archive, memory.fast, out);
  }
  if (tensor.data.empty()) {
    BodyWriter(tensor, options, in_archive, memory, out).write_empty(plain_header(tensor));
    return;
  }
  const bool is_other_dtype = hybrid_settings(options) && !fast::has_exponents(tensor.dtype);
  const CompressOptions used = is_other_dtype ? options_for_other_dtypes(options) : options;
  Plans plans = make_plans(tensor, used);
  encode_planned(tensor, used, in_archive, plans, memory, out);
}

void wrap_chunks(const frame::TensorHeader& header, std::vector<frame::ChunkEntry> index,
                 ByteSpan chunks, const CompressOptions& options, bool in_archive, Bytes& out) {
  Plan plan;
  plan.header = header;
  const TensorView no_values;
  EncoderMemory memory;
  BodyWriter(no_values, options, in_archive, memory, out).wrap(plan, std::move(index), chunks);
}

void encode_planned(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    Plans& plans, EncoderMemory& memory, Bytes& out) {
  const std::size_t start = out.size();
  BodyWriter(tensor, options, in_archive, memory, out).write(plans.best);
  const auto contest = [&](Plan plan) {
    const std::size_t end = out.size();
    if (tensor.data.size() > kMaxBytesToEncodeTwice) {
      if (BodySizer(tensor, options, in_archive, plan, memory).total_bytes() >= end - start) return;
      out.resize(start);
      BodyWriter(tensor, options, in_archive, memory, out).write(plan);
      plans.best = std::move(plan);
      return;
    }
    // Two bodies stand behind each other for a moment; the shorter one stays.
    BodyWriter(tensor, options, in_archive, memory, out).write(plan);
    if (out.size() - end < end - start) {
      out.erase(out.begin() + static_cast<std::ptrdiff_t>(start),
                out.begin() + static_cast<std::ptrdiff_t>(end));
      plans.best = std::move(plan);
    } else {
      out.resize(end);
    }
  };
  if (plans.rival) contest(std::move(*plans.rival));
  // Side information may have cost more than it saved.
  if (out.size() - start >= tensor.data.size() && options.coder != Coder::stored)
    contest(stored_plan(tensor));
}

}  // namespace gradwire::lossless
