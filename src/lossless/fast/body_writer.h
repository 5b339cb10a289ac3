// The level 0 encoder (docs/spec/format.md 13). TensorDecoder reads its output.
// In: a tensor of any dtype and shape.
// Out: a body or frame of at most encoded_bound() bytes, which do not depend on the CPU, the number
// of threads or earlier calls.
// Assumes: data and shape agree.
#pragma once

#include "frame/tensor_body.h"
#include "gradwire/compress.h"
#include "lossless/chunk/bound.h"
#include "lossless/fast/block.h"

namespace gradwire::lossless {

/// Space beyond encoded_bound() that lets even the last chunk be coded in place.
inline constexpr std::size_t kFastSlack = fast::kChunkSlack;

/// Reusable memory of one encoder.
struct FastMemory {
  std::vector<fast::BlockMemory> workers;
  std::vector<Buffer> pieces;  ///< chunks that are not coded in place
  fast::Matrix matrix;
  frame::TensorHeader header;
  std::vector<frame::ChunkEntry> index;
  std::vector<std::uint64_t> hashes;
  Buffer scales;
  Bytes section, front;
};

/// Whether the options select this encoder; `stored`, `dhuff` and `hhuff` override the level.
constexpr bool is_fast(const CompressOptions& options) noexcept {
  return options.level == 0 && options.coder != Coder::stored && options.coder != Coder::dhuff &&
         options.coder != Coder::hhuff;
}

/// Writes an in-archive body without checksums on the calling thread and returns its size. `dst`
/// has encoded_bound(dtype, n) + kFastSlack bytes.
std::size_t encode_fast(const TensorView& tensor, FastMemory& memory, std::uint8_t* dst);

/// Writes a frame, or with `in_archive` a body, and returns its size. `dst` has at least
/// encoded_bound(dtype, n) bytes, any of which may be overwritten.
std::size_t encode_fast(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                        FastMemory& memory, std::span<std::uint8_t> dst);

/// Appends the same bytes to `out`.
void append_fast(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                 FastMemory& memory, Bytes& out);

}  // namespace gradwire::lossless
