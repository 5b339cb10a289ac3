#include "lossless/repeats/encoder.h"

#include <algorithm>

#include "base/hash.h"
#include "base/threads/parallel.h"
#include "lossless/repeats/probe.h"
#include "lossless/repeats/zstd_encoder.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kUsualChunkBytes = std::size_t{1} << 20U;

class RepeatsEncoder {
 public:
  RepeatsEncoder(const TensorView& tensor, const CompressOptions& options,
                 const zstd::Library& library)
      : tensor_(tensor), options_(options), library_(&library), header_(plain_header(tensor)) {
    header_.pipeline = frame::Pipeline::repeats;
    add_workers(1);
  }

  /// Compares zstd with the other pipelines on a sample around this byte offset.
  bool is_promising_at(std::size_t offset, std::size_t coded_bytes) {
    const std::size_t least = 8192 * std::max<std::size_t>(header_.element_bytes(), 2);
    const std::size_t size = tensor_.data.size();
    if (size <= 2 * least) return true;
    const ByteSpan sample = around(offset, std::clamp(size / 32, least, 4 * least));
    Worker& worker = workers_.front();
    const std::size_t with_zstd = worker.zstd.encode(sample).size();
    const std::size_t without = nested_body(sample, worker).size();
    // On floats, zstd improves as it sees more values.
    if (is_float(tensor_.dtype)) return 100 * with_zstd < 103 * without;
    // On noisy integers it ties. But pipeline `planes` has the same tables for a whole tensor, and
    // so misses a region that has far fewer values than the rest.
    return 100 * with_zstd < 99 * without || 5 * with_zstd * size < 4 * coded_bytes * sample.size();
  }

  /// Every chunk must store a repeated row anew, so chunks grow until that costs about 0.2%.
  void choose_chunk_size(std::span<const std::size_t> copies) {
    std::size_t bytes = kUsualChunkBytes;
    const std::size_t limit = std::min(tensor_.data.size(), frame::kMaxRepeatsChunkBytes);
    for (std::size_t i = 0; i < copies.size() && bytes < limit; i += 1 + copies.size() / 4)
      bytes = std::max(bytes, 512 * cost_of_cut(copies[i]));
    std::size_t elements = std::min(bytes, limit) / header_.element_bytes();
    if (elements >= row_length()) elements -= elements % row_length();
    header_.chunk_elements = static_cast<std::uint32_t>(elements);
  }

  void encode_chunks() {
    index_.resize(header_.chunk_count());
    chunks_.resize(index_.size());
    add_workers(std::min<std::size_t>(index_.size(), options_.threads));
    parallel_for(index_.size(), options_.threads,
                 [&](std::size_t c, std::size_t worker) { encode_chunk(c, workers_[worker]); });
  }

  /// Replaces the bytes from `start` on, unless they are no longer than ours.
  void replace_if_smaller(bool in_archive, std::size_t start, Bytes& out) const {
    // Floats adapt their tables by chunk anyway, and earlier releases cannot read this pipeline.
    const auto with_zstd = std::ranges::count(index_, frame::kZstdChunk, &frame::ChunkEntry::kind);
    if (with_zstd == 0 && is_float(tensor_.dtype)) return;
    std::size_t payload = 0;
    for (const Bytes& chunk : chunks_) payload += chunk.size();
    Bytes trailer(frame::trailer_bytes(index_.size(), options_.checksum, in_archive));
    const std::size_t rest = payload + (trailer.empty() ? 0 : frame::section_bytes(trailer.size()));
    const Bytes sections = sections_before(payload);
    Bytes head;
    ByteWriter front(head);
    if (!in_archive)
      frame::write_prelude(options_.checksum ? frame::kChecksums : 0, sections.size() + rest,
                           front);
    front.bytes(sections);
    if (head.size() + rest >= out.size() - start) return;

    if (options_.checksum) {
      const std::uint64_t head_hash = hash64(head);
      parallel_for(index_.size(), options_.threads, [&](std::size_t c, std::size_t) {
        store(&trailer[8 * c], frame::chunk_checksum(head_hash, c, elements_of(c), chunks_[c]));
      });
    }
    out.resize(start);
    ByteWriter writer(out);
    writer.bytes(head);
    for (const Bytes& chunk : chunks_) writer.bytes(chunk);
    if (!trailer.empty()) frame::write_section(frame::Section::trailer, trailer, writer);
  }

 private:
  struct Worker {
    ZstdEncoder zstd;
    EncoderMemory memory;
    Bytes body;
  };

  void add_workers(std::size_t total) {
    while (workers_.size() < total)
      workers_.push_back(
          {.zstd = {*library_, options_.level}, .memory = EncoderMemory(), .body = {}});
  }

  std::size_t row_length() const { return header_.elements / header_.dims.front(); }

  ByteSpan elements_of(std::size_t c) const {
    const std::size_t width = header_.element_bytes();
    return tensor_.data.subspan(c * header_.chunk_elements * width, header_.chunk_size(c) * width);
  }

  /// Returns whole elements of at most `bytes`, centered on the offset as far as they fit.
  ByteSpan around(std::size_t offset, std::size_t bytes) const {
    const std::size_t width = header_.element_bytes();
    bytes = std::min(bytes, tensor_.data.size());
    const std::size_t first =
        std::min(offset - std::min(offset, bytes / 2), tensor_.data.size() - bytes);
    return tensor_.data.subspan(first - first % width, bytes - bytes % width);
  }

  /// Returns the bytes that zstd loses if a chunk ends near this offset.
  std::size_t cost_of_cut(std::size_t offset) {
    const ByteSpan both = around(offset, 2 * kUsualChunkBytes);
    const auto size = [&](ByteSpan data) { return workers_.front().zstd.encode(data).size(); };
    // Two cuts are averaged, since one may happen to fall between two groups of equal rows.
    const std::size_t first = both.size() / 31 * 11;
    const std::size_t second = both.size() / 31 * 19;
    const std::size_t apart = size(both.first(first)) + size(both.subspan(first, second - first)) +
                              size(both.subspan(second));
    return (apart - std::min(apart, size(both))) / 2;
  }

  /// Whole rows keep their shape, which the predictors need.
  ByteSpan nested_body(ByteSpan data, Worker& worker) const {
    const std::size_t n = data.size() / header_.element_bytes();
    std::vector<std::uint64_t> shape = header_.dims;
    shape.front() = n / row_length();
    if (n % row_length() != 0) shape.assign(1, n);
    CompressOptions options = options_;
    options.checksum = false;
    options.threads = 1;
    worker.body.clear();
    encode_tensor({.dtype = tensor_.dtype, .shape = shape, .data = data}, options, true,
                  worker.memory, worker.body);
    return worker.body;
  }

  void encode_chunk(std::size_t c, Worker& worker) {
    const ByteSpan data = elements_of(c);
    ByteSpan best = worker.zstd.encode(data);
    index_[c].kind = frame::kZstdChunk;
    // A single chunk competes with the caller's body instead.
    if (index_.size() > 1 && best.size() > data.size() / 32) {
      const ByteSpan body = nested_body(data, worker);
      if (body.size() < best.size() && body.size() * frame::kMaxRepeatsRatio >= data.size()) {
        best = body;
        index_[c].kind = frame::kNestedChunk;
      }
    }
    index_[c].length = best.size();
    chunks_[c].assign(best.begin(), best.end());
  }

  /// Returns the body up to the payload of `chunks`.
  Bytes sections_before(std::size_t payload) const {
    Bytes sections;
    Bytes field;
    ByteWriter out(sections);
    ByteWriter field_writer(field);
    frame::write_tensor_header(header_, field_writer);
    frame::write_section(frame::Section::tensor, field, out);
    field.clear();
    frame::write_index(index_, false, field_writer);
    frame::write_section(frame::Section::index, field, out);
    out.u8(static_cast<std::uint8_t>(frame::Section::chunks));
    out.varint(payload);
    return sections;
  }

  TensorView tensor_;
  CompressOptions options_;
  const zstd::Library* library_;
  frame::TensorHeader header_;
  std::vector<Worker> workers_;
  std::vector<frame::ChunkEntry> index_;
  std::vector<Bytes> chunks_;
};

}  // namespace

void recode_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    std::size_t start, Bytes& out) {
  const std::size_t size = tensor.data.size();
  const std::size_t coded = out.size() - start;
  if (options.level < 2 || options.coder != Coder::automatic || size < kMinProbedBytes) return;
  if (coded <= 64 + size / 1024) return;  // Next to nothing is left to save.
  const RepeatHints hints = probe_repeats(tensor, coded);
  if (hints.copies.empty() && hints.few_values.empty()) return;
  const zstd::Library* const library = zstd::library();
  if (library == nullptr) return;

  RepeatsEncoder encoder(tensor, options, *library);
  const auto is_promising = [&](std::size_t offset) {
    return encoder.is_promising_at(offset, coded);
  };
  if (hints.copies.empty() && std::ranges::none_of(hints.few_values, is_promising)) return;
  encoder.choose_chunk_size(hints.copies);
  encoder.encode_chunks();
  encoder.replace_if_smaller(in_archive, start, out);
}

void encode_with_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                         EncoderMemory& memory, Bytes& out) {
  const std::size_t start = out.size();
  encode_tensor(tensor, options, in_archive, memory, out);
  recode_repeats(tensor, options, in_archive, start, out);
}

}  // namespace gradwire::lossless
