#include "nccl/coding/strong_coders.h"

#include "base/fail.h"
#include "delta/body.h"
#include "lossless/tensor_encoder.h"
#include "nccl/coding/content.h"

namespace gradwire::nccl {
namespace {

/// A piece has no shape, but its scale varies, and level 2 fits scales only to a matrix.
constexpr std::uint64_t kRowElements = 256;
constexpr unsigned kUsesPerFit = 16;

/// Fitting takes longer than coding, so a fit serves the next blocks that change about as much.
struct DeltaFit {
  delta::Rules rules;
  DType dtype = DType::bf16;
  std::size_t block_bytes = 0, fast_bytes = 0;
  unsigned uses = 0;
};

}  // namespace

ByteSpan encode_strong_tensor(ByteSpan data, DType dtype) {
  thread_local lossless::EncoderMemory memory;
  thread_local Bytes body;
  const std::uint64_t elements = data.size() / element_size(dtype);
  const std::uint64_t columns = elements % kRowElements == 0 ? kRowElements : elements;
  const std::array shape{elements / columns, columns};
  CompressOptions options;
  options.level = 2;
  options.checksum = false;
  options.threads = 1;
  body.clear();
  lossless::encode_tensor({.dtype = dtype, .shape = shape, .data = data}, options, true, memory,
                          body);
  return body;
}

ByteSpan encode_strong_delta(ByteSpan before, ByteSpan block, std::size_t fast_bytes) {
  thread_local delta::EncodeMemory memory;
  thread_local Bytes body;
  thread_local DeltaFit fit;
  const bool is_similar = block.size() == fit.block_bytes && 3 * fast_bytes < 4 * fit.fast_bytes &&
                          3 * fit.fast_bytes < 4 * fast_bytes;
  if (!is_similar || ++fit.uses == kUsesPerFit) {
    fit = {
        .rules = delta::Rules(),
        .dtype = guess_dtype(block).value_or(DType::bf16),
        .block_bytes = block.size(),
        .fast_bytes = fast_bytes,
    };
  }
  const std::array<std::uint64_t, 1> shape{block.size() / element_size(fit.dtype)};
  const delta::Versions versions{
      .dtype = fit.dtype,
      .dims = shape,
      .reference = before,
      .result = block,
      .hashes = false,
      .shared_rules = &fit.rules,
  };
  body.clear();
  delta::write_body(versions, 1, frame::BodyEnd::none, 0, memory, body);
  return body;
}

bool apply_strong_delta(ByteSpan delta, std::span<std::uint8_t> block) {
  thread_local delta::DecodeMemory memory;
  const delta::Body body =
      delta::read_body(delta, {.end = frame::BodyEnd::none}, block.size(), false);
  if (body.header.bytes() != block.size())
    fail(ErrorKind::corrupt, "its delta is not for a block of {} bytes", block.size());
  try {
    delta::apply_body(body, block, false, 1, memory);
    return true;
  } catch (const Error&) {
    return false;
  }
}

}  // namespace gradwire::nccl
