// A tensor to a body or a frame: plan, count, code, and put the sections together.
// In: a tensor and options.
// Out: bytes appended.
// Assumes: data and shape agree (checked by the API).
#pragma once

#include <memory>

#include "frame/tensor_body.h"
#include "gradwire/compress.h"
#include "lossless/chunk/bound.h"
#include "lossless/chunk/histograms.h"
#include "lossless/chunk/scratch.h"
#include "lossless/fast/body_writer.h"
#include "lossless/planning/planner.h"

namespace gradwire::lossless {

/// Working memory of an encoder.
struct EncoderMemory {
  std::size_t workers = 1;
  std::vector<Scratch> scratch;    ///< one a thread, or one a chunk that is kept
  std::vector<Bytes> pieces;       ///< of a batch of chunks
  std::vector<Histograms> counts;  ///< one for each worker and group of chunks
  FastMemory fast;

  void reserve(int threads, std::size_t batch, std::uint64_t kept_chunks);
};

/// Appends a whole frame, or with in_archive a body without prelude.
void encode_tensor(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                   EncoderMemory& memory, Bytes& out);

/// The same with given plans, for a tensor that is not empty. A plan that has tables keeps them.
/// Afterwards plans.best is the plan that was written, with its tables.
void encode_planned(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    Plans& plans, EncoderMemory& memory, Bytes& out);

/// The same around chunks that were coded elsewhere, as by the cores in hardware/. Their pipeline
/// must have no sections of its own, and checksums of coded bytes.
void wrap_chunks(const frame::TensorHeader& header, std::vector<frame::ChunkEntry> index,
                 ByteSpan chunks, const CompressOptions& options, bool in_archive, Bytes& out);

/// A larger tensor is measured before it is written where two encodings compete, so that memory
/// never holds both.
inline constexpr std::size_t kMaxBytesToEncodeTwice = std::size_t{2} << 20U;

/// Finds the sizes that encode_planned would write, without keeping the bytes. It puts the tables
/// into the plan, so that they are not counted again. All arguments must outlive it.
class BodySizer {
 public:
  BodySizer(const TensorView& tensor, const CompressOptions& options, bool in_archive, Plan& plan,
            EncoderMemory& memory);
  ~BodySizer();
  std::size_t chunk_bytes(std::size_t c);
  std::size_t total_bytes();

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire::lossless
