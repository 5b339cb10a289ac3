#include "lossless/repeats/encoder.h"

#include <optional>

#include "frame/tensor_body.h"
#include "lossless/planes/encoder.h"
#include "lossless/repeats/body_writer.h"
#include "lossless/repeats/forecast.h"

namespace gradwire::lossless {
namespace {

/// zstd would replace a code from the GenNorm model by one from counts, which is always shorter.
bool allows_repeats(DType dtype, const CompressOptions& options) {
  return options.level >= 2 && options.coder == Coder::automatic &&
         !takes_gennorm_code(dtype, options);
}

/// Appends pipeline `repeats`, and takes it back unless it saves enough.
bool try_repeats(const ChunkedTensor& tensor, const CompressOptions& options, bool in_archive,
                 std::size_t usual_bytes, Bytes& out) {
  const std::size_t start = out.size();
  write_repeats(tensor, options, in_archive, out);
  // Even if no chunk has used zstd, each may have found a better plan than the whole tensor.
  const bool is_kept = is_real_saving(out.size() - start, usual_bytes);
  if (!is_kept) out.resize(start);
  return is_kept;
}

void encode_large(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                  EncoderMemory& memory, Bytes& out) {
  Plans plans = make_plans(tensor, options);
  std::optional<BodySizer> sizer;
  const UsualChunks usual{
      .pipeline = plans.best.header.pipeline,
      .elements = plans.best.header.chunk_elements,
      .length =
          [&](std::size_t c) {
            if (!sizer) sizer.emplace(tensor, options, in_archive, plans.best, memory);
            return sizer->chunk_bytes(c);
          },
      .is_encoded = false,
  };
  const ChunkedTensor chunks(tensor);
  if (!plans.best.all_stored && promises_saving(chunks, options, usual) && sizer) {
    std::size_t usual_bytes = sizer->total_bytes();
    if (plans.rival) {
      sizer.emplace(tensor, options, in_archive, *plans.rival, memory);
      usual_bytes = std::min(usual_bytes, sizer->total_bytes());
    }
    // Where side information costs more than it saves, encode_planned stores the tensor.
    usual_bytes = std::min(usual_bytes, tensor.data.size());
    if (try_repeats(chunks, options, in_archive, usual_bytes, out)) return;
  }
  sizer.reset();
  encode_planned(tensor, options, in_archive, plans, memory, out);
}

}  // namespace

void recode_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                    std::size_t start, Bytes& out) {
  const ByteSpan encoded = ByteSpan(out).subspan(start);
  if (!allows_repeats(tensor.dtype, options) || encoded.size() <= kMinSavedBytes) return;
  const std::size_t prelude = in_archive ? 0 : frame::read_prelude(encoded).header_bytes;
  const auto body = frame::read_tensor_body(encoded, prelude, 0, options.checksum, UINT64_MAX);
  const UsualChunks usual{
      .pipeline = body.header.pipeline,
      .elements = body.header.chunk_elements,
      .length = [&](std::size_t c) -> std::size_t { return body.index[c].length; },
      .is_encoded = true,
  };
  const ChunkedTensor chunks(tensor);
  if (!promises_saving(chunks, options, usual)) return;
  Bytes recoded;
  if (!try_repeats(chunks, options, in_archive, encoded.size(), recoded)) return;
  out.resize(start);
  ByteWriter(out).bytes(recoded);
}

void encode_with_repeats(const TensorView& tensor, const CompressOptions& options, bool in_archive,
                         EncoderMemory& memory, Bytes& out) {
  if (allows_repeats(tensor.dtype, options) && tensor.data.size() > kMaxBytesToEncodeTwice) {
    encode_large(tensor, options, in_archive, memory, out);
    return;
  }
  const std::size_t start = out.size();
  encode_tensor(tensor, options, in_archive, memory, out);
  recode_repeats(tensor, options, in_archive, start, out);
}

}  // namespace gradwire::lossless
