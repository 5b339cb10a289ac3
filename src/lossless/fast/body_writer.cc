// Assembles a level 0 body. Its index precedes the chunks but depends on them, so the chunks are
// written after a gap of predicted size and moved only if the prediction was wrong.

#include "lossless/fast/body_writer.h"

#include <algorithm>

#include "base/hash.h"
#include "base/simd/fetch.h"
#include "base/threads/in_order.h"
#include "base/threads/parallel.h"
#include "lossless/fast/block_encoder.h"
#include "lossless/fast/matrix.h"

namespace gradwire::lossless {
namespace {

/// Chunks that share cascade codes. They are a thread's unit of work, so that the bytes do not
/// depend on the number of threads.
constexpr std::size_t kRunChunks = 4;

/// A caller's buffer or the end of a vector. A vector is appended to, because resizing it ahead of
/// the encoder would clear every byte first.
class Output {
 public:
  explicit Output(std::span<std::uint8_t> buffer) : buffer_(buffer) {}
  explicit Output(Bytes& vector) : vector_(&vector), start_(vector.size()) {}

  std::uint8_t* data() { return vector_ != nullptr ? vector_->data() + start_ : buffer_.data(); }
  std::size_t size() const { return size_; }
  /// The end of the output if n bytes can be written there, else null.
  std::uint8_t* room(std::size_t n) {
    return size_ + n <= buffer_.size() ? buffer_.data() + size_ : nullptr;
  }

  void resize(std::size_t n) {
    if (vector_ != nullptr) vector_->resize(start_ + n);
    size_ = n;
  }
  void append(ByteSpan bytes) {
    if (vector_ != nullptr) {
      vector_->insert(vector_->end(), bytes.begin(), bytes.end());
    } else if (bytes.data() != data() + size_) {
      std::copy_n(bytes.data(), bytes.size(), data() + size_);
    }
    size_ += bytes.size();
  }

 private:
  std::span<std::uint8_t> buffer_;
  Bytes* vector_ = nullptr;
  std::size_t start_ = 0, size_ = 0;
};

class FastBodyWriter {
 public:
  FastBodyWriter(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                 FastMemory& memory, Output out)
      : tensor_(tensor),
        threads_(std::max(options.threads, 1)),
        checksums_(options.checksum),
        in_archive_(in_archive),
        memory_(&memory),
        out_(out) {}

  std::size_t write() {
    prepare();
    if (!encode_chunks()) {  // without scales every chunk fits, if only as a stored one
      fast::drop_scales(memory_->matrix);
      scales_ = {};
      encode_chunks();
    }
    if (!has_front_) build_front();
    std::copy_n(memory_->front.data(), memory_->front.size(), out_.data());
    append_trailer();
    return out_.size();
  }

 private:
  void prepare() {
    FastMemory& memory = *memory_;
    memory.workers.resize(std::max<std::size_t>(memory.workers.size(), threads_));
    fast::fit_matrix(tensor_, memory.workers[0], memory.matrix);
    frame::TensorHeader& header = memory.header;
    header.dtype = tensor_.dtype;
    header.dims.assign(tensor_.shape.begin(), tensor_.shape.end());
    header.elements = tensor_.data.size() / header.element_bytes();
    header.pipeline = frame::Pipeline::cascade;
    header.chunk_elements = static_cast<std::uint32_t>(
        std::clamp<std::uint64_t>(header.elements, 1, frame::kMaxChunkElements));
    header.fast_columns = static_cast<std::uint32_t>(memory.matrix.columns);
    memory.index.resize(header.chunk_count());
    memory.hashes.resize(memory.index.size());
    if (!memory.matrix.has_scales) return;
    const ByteSpan scales(memory.matrix.column_scales.data(), memory.matrix.columns);
    std::uint8_t* const dst =
        cascade::aligned_room(memory.scales, scales.size() + 1 + cascade::kPadding);
    cascade::Code code;
    scales_ = {dst, cascade::encode(scales, code, memory.workers[0].work(), dst)};
  }

  /// Returns false if chunks and scales together are larger than the tensor.
  bool encode_chunks() {
    out_.resize(0);
    gap_ = 0;
    has_front_ = false;
    spent_ = scales_.empty() ? 0 : frame::section_bytes(scales_.size());
    const std::size_t runs = (memory_->index.size() + kRunChunks - 1) / kRunChunks;
    const std::size_t batch =
        threads_ == 1 ? 1 : std::min<std::size_t>(runs, std::max(16, 2 * threads_));
    if (memory_->pieces.size() < batch) memory_->pieces.resize(batch);
    if (batch <= 1) {
      if (memory_->index.size() == 1) predict_gap_of_only_chunk();
      for (std::size_t run = 0; run < runs; ++run) encode_run_in_place(run);
    } else {
      for (std::size_t run = 0; run < runs; run += batch)
        encode_runs_in_parallel(run, std::min(batch, runs - run));
    }
    return spent_ <= tensor_.data.size();
  }

  void encode_run_in_place(std::size_t run) {
    fast::BlockEncoder encoder(tensor_, memory_->matrix, memory_->workers[0]);
    for (std::size_t c = run * kRunChunks; c < run_end(run); ++c) {
      const std::size_t room = chunk_bytes(c) + fast::kChunkSlack;
      std::uint8_t* dst = out_.room(room);
      const bool is_in_place = dst != nullptr;
      if (!is_in_place) dst = cascade::aligned_room(memory_->pieces[0], room);
      const ByteSpan chunk(dst, encode_chunk(encoder, c, dst));
      // The only chunk of a small tensor goes straight behind its front.
      has_front_ = !is_in_place && memory_->index.size() == 1 &&
                   spent_ + chunk.size() <= tensor_.data.size();
      if (has_front_) build_front();
      append_chunks(chunk);
      if (c == 0) predict_gap(1);
    }
  }

  void encode_runs_in_parallel(std::size_t first, std::size_t n) {
    std::vector<ByteSpan> coded(n);
    InOrder order(n);
    parallel_for(n, threads_, [&](std::size_t k, std::size_t worker) {
      fast::BlockEncoder encoder(tensor_, memory_->matrix, memory_->workers[worker]);
      std::uint8_t* const dst = cascade::aligned_room(
          memory_->pieces[k], kRunChunks * chunk_bytes(0) + fast::kChunkSlack);
      std::size_t size = 0;
      for (std::size_t c = (first + k) * kRunChunks; c < run_end(first + k); ++c)
        size += encode_chunk(encoder, c, dst + size);
      coded[k] = {dst, size};
      order.done(k, [&](std::size_t next) { append_chunks(coded[next]); });
    });
    if (first == 0) predict_gap(run_end(n - 1));
  }

  std::size_t encode_chunk(fast::BlockEncoder& encoder, std::size_t c, std::uint8_t* dst) {
    const frame::TensorHeader& header = memory_->header;
    memory_->index[c] = encoder.encode_chunk(c * header.chunk_elements, header.chunk_size(c), dst);
    const std::size_t size = memory_->index[c].length;
    if (checksums_) memory_->hashes[c] = frame::coded_checksum(0, c, {dst, size});
    return size;
  }

  void append_chunks(ByteSpan bytes) {
    spent_ += bytes.size();
    if (spent_ <= tensor_.data.size()) out_.append(bytes);
  }

  /// Assumes that the chunks from `done` on compress like the one before them.
  void predict_gap(std::size_t done) {
    std::vector<frame::ChunkEntry>& index = memory_->index;
    if (done == index.size()) return;
    std::fill(index.begin() + done, index.end(), index[done - 1]);
    index.back().length = index.back().length * chunk_bytes(index.size() - 1) / chunk_bytes(0);
    build_front();
  }

  /// The gap depends only on the size of the chunk's length, which is three bytes from 16 KiB on.
  /// Moving a smaller chunk costs less than building the front twice.
  void predict_gap_of_only_chunk() {
    constexpr std::size_t kLeastBytes = std::size_t{64} << 10U;
    const std::size_t bytes = chunk_bytes(0);
    if (bytes < kLeastBytes || out_.room(bytes + fast::kChunkSlack) == nullptr) return;
    memory_->index[0] = {.length = bytes / 2};
    build_front();
  }

  /// Builds everything that precedes the chunks and makes the gap fit it.
  void build_front() {
    FastMemory& memory = *memory_;
    memory.front.clear();
    memory.section.clear();
    ByteWriter front(memory.front);
    ByteWriter section(memory.section);
    frame::write_tensor_header(memory.header, section);
    frame::write_section(frame::Section::tensor, memory.section, front);
    if (!scales_.empty()) frame::write_section(frame::Section::scales, scales_, front);
    std::uint64_t chunks = 0;
    for (const frame::ChunkEntry& entry : memory.index) chunks += entry.length;
    if (!memory.index.empty()) {
      memory.section.clear();
      frame::write_index(memory.index, false, section);
      frame::write_section(frame::Section::index, memory.section, front);
      front.u8(static_cast<std::uint8_t>(frame::Section::chunks));
      front.varint(chunks);
    }
    if (!in_archive_) {
      const std::size_t trailer = trailer_bytes() > 0 ? frame::section_bytes(trailer_bytes()) : 0;
      memory.section.clear();
      frame::write_prelude(checksums_ ? frame::kChecksums : 0, front.size() + chunks + trailer,
                           section);
      memory.front.insert(memory.front.begin(), memory.section.begin(), memory.section.end());
    }
    resize_gap(front.size());
  }

  void resize_gap(std::size_t gap) {
    if (gap == gap_) return;
    const std::size_t written = out_.size() - gap_;
    out_.resize(std::max(gap, gap_) + written);
    std::memmove(out_.data() + gap, out_.data() + gap_, written);
    out_.resize(gap + written);
    gap_ = gap;
  }

  void append_trailer() {
    if (trailer_bytes() == 0) return;
    FastMemory& memory = *memory_;
    memory.section.assign(trailer_bytes(), 0);
    if (checksums_) {
      const std::uint64_t head_hash = hash64(memory.front);
      store(memory.section.data(), head_hash);  // all that an empty tensor has
      for (std::size_t c = 0; c < memory.hashes.size(); ++c)
        store(memory.section.data() + 8 * c, head_hash + memory.hashes[c]);
    }
    memory.front.clear();
    ByteWriter trailer(memory.front);
    frame::write_section(frame::Section::trailer, memory.section, trailer);
    out_.append(memory.front);
  }

  std::size_t run_end(std::size_t run) const {
    return std::min((run + 1) * kRunChunks, memory_->index.size());
  }
  std::size_t chunk_bytes(std::size_t c) const {
    return memory_->header.chunk_size(c) * memory_->header.element_bytes();
  }
  std::size_t trailer_bytes() const {
    return frame::trailer_bytes(memory_->index.size(), checksums_, in_archive_);
  }

  TensorView tensor_;
  int threads_;
  bool checksums_, in_archive_;
  FastMemory* memory_;
  Output out_;
  ByteSpan scales_;
  std::size_t gap_ = 0;
  bool has_front_ = false;  ///< the final one is built
  std::size_t spent_ = 0;   ///< on scales and chunks
};

}  // namespace

std::size_t encode_fast(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                        FastMemory& memory, std::span<std::uint8_t> dst) {
  return FastBodyWriter(tensor, options, in_archive, memory, Output(dst)).write();
}

std::size_t encode_fast(const TensorView& tensor, FastMemory& memory, std::uint8_t* dst) {
  const std::size_t bound =
      encoded_bound(tensor.dtype, tensor.data.size() / element_size(tensor.dtype));
  return encode_fast(tensor, {.level = 0, .checksum = false}, true, memory,
                     {dst, bound + kFastSlack});
}

void append_fast(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                 FastMemory& memory, Bytes& out) {
  const std::size_t room =
      out.size() + encoded_bound(tensor.dtype, tensor.data.size() / element_size(tensor.dtype));
  if (out.capacity() < room) out.reserve(std::max(room, 2 * out.capacity()));
  // A small body is appended at once, and would wait for its memory.
  fetch_ahead(out.data() + out.size(), std::min<std::size_t>(tensor.data.size(), 4096), 0);
  FastBodyWriter(tensor, options, in_archive, memory, Output(out)).write();
}

}  // namespace gradwire::lossless
