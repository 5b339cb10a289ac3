// Decodes the input as a frame or as the raw chunk of a consistent frame. Or it builds a tensor
// from the input, checks its round trip under `dhuff` or `hhuff` on every CPU target, and decodes
// edits of its frame. With checksums, an edited frame must be refused.

#include <optional>

#include "base/simd/simd.h"
#include "frame/tensor_body.h"
#include "fuzz_input.h"
#include "gradwire/compress.h"
#include "gradwire/frame.h"

namespace {

using namespace gradwire;
using fuzz::expect;

/// Decodes on every target; all must agree on the result, or on refusing the frame.
std::optional<Bytes> decoded_everywhere(const Bytes& frame, bool verify) {
  std::vector<std::optional<Bytes>> results;
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    try {
      results.emplace_back(decompress(frame, {.max_output = 1U << 20U, .verify = verify}).data);
    } catch (const Error&) {
      results.emplace_back();
    }
    expect(results.back() == results.front(), "all targets decode alike");
  }
  return results.front();
}

/// Wraps the rest of the input in a frame without checksums, so that no mutation is lost on them
/// or on a length.
Bytes frame_around_chunk(fuzz::FuzzInput& input) {
  frame::TensorHeader header;
  header.pipeline = frame::Pipeline::hybrid_huffman;
  header.dtype = static_cast<DType>(input.between(1, 3));
  header.elements = input.between(1, frame::kMaxChunkElements);
  header.dims = {header.elements};
  frame::ChunkEntry entry;
  entry.kind = input.flag() ? frame::ChunkKind::mapped : frame::ChunkKind::coded;
  entry.blocks = static_cast<std::uint8_t>(input.between(0, frame::kMaxChunkBlocks));
  for (std::uint8_t& choice : entry.block_choices) choice = input.u8();
  const Bytes chunk = input.rest();
  entry.length = chunk.size();

  Bytes tensor;
  Bytes index;
  Bytes body;
  Bytes whole;
  ByteWriter tensor_writer(tensor);
  ByteWriter index_writer(index);
  ByteWriter body_writer(body);
  ByteWriter out(whole);
  frame::write_tensor_header(header, tensor_writer);
  frame::write_index({entry}, false, index_writer);
  frame::write_section(frame::Section::tensor, tensor, body_writer);
  frame::write_section(frame::Section::index, index, body_writer);
  frame::write_section(frame::Section::chunks, chunk, body_writer);
  frame::write_section(frame::Section::trailer, Bytes(frame::kTrailerSlack), body_writer);
  frame::write_prelude(0, body.size(), out);
  out.bytes(body);
  whole.shrink_to_fit();
  return whole;
}

/// No reader may crash, and those that accept the frame must agree.
void read_with_every_reader(const Bytes& frame) {
  const DecompressOptions options{.max_output = 1U << 20U, .verify = false};
  const std::optional<Bytes> values = decoded_everywhere(frame, false);
  try {
    tensor_info(frame);
    Decompressor stream(options);
    Bytes streamed;
    const std::size_t half = frame.size() / 2;
    const bool has_ended = stream.feed(ByteSpan(frame).first(half), streamed) ||
                           stream.feed(ByteSpan(frame).subspan(half), streamed);
    expect(!values || (has_ended && streamed == *values), "a stream decodes alike");
  } catch (const Error&) {
    expect(!values, "a frame that decodes can be described and streamed");
  }
  if (!values) return;
  Bytes buffer(values->size() + 1);
  const std::span unaligned = std::span(buffer).subspan(1);
  decompress_into(frame, unaligned, options);
  expect(std::ranges::equal(unaligned, *values), "an unaligned buffer gets the same values");
}

/// Each byte of the pattern, which repeats, makes a run of zeros or moves the exponent.
Bytes values_from(const Bytes& pattern, std::size_t n, std::size_t width) {
  Bytes values(n * width);
  unsigned exponent = 120;
  for (std::size_t i = 0, k = 0; i < n && !pattern.empty(); ++i, ++k) {
    const unsigned step = pattern[k % pattern.size()];
    if (step < 16) {
      values[(i + 1) * width - 1] = static_cast<std::uint8_t>(step << 7U);
      i += step / 2;
      continue;
    }
    if (step >= 240) exponent += 17 * step;
    const std::size_t upper = (exponent + step % 8) << 7U ^ (k * step & 0x807FU);
    store(&values[(i + 1) * width - 2], static_cast<std::uint16_t>(upper));
    if (width == 4 && step % 3 == 0) values[i * width + 1] = static_cast<std::uint8_t>(step);
  }
  return values;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::FuzzInput input(data, size);
  if (size >= 4 && std::memcmp(data, "GRDW", 4) == 0) {  // Golden and malformed frames are seeds.
    decoded_everywhere(input.rest(), false);
    return 0;
  }
  // A round trip takes far longer than a raw chunk, so few first bytes select it.
  if (size > 0 && data[0] >= 4) {
    input.u8();
    read_with_every_reader(frame_around_chunk(input));
    return 0;
  }
  constexpr std::array kZeros{Zeros::automatic, Zeros::runs, Zeros::bitmap};
  const auto dtype = static_cast<DType>(input.between(1, 3));
  const Coder coder = input.flag() ? Coder::dhuff : Coder::hhuff;
  const CompressOptions options{.coder = coder, .zeros = kZeros[input.between(0, 2)]};
  const std::uint64_t most = input.u8() < 224 ? 2100 : 70000;
  const std::array shape{input.between(1, most)};
  const Bytes edits = input.bytes(12);
  const Bytes original = values_from(input.rest(), shape[0], element_size(dtype));
  const TensorView tensor{.dtype = dtype, .shape = shape, .data = original};

  Bytes frame = compress(tensor, options);
  frame.shrink_to_fit();
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    expect(compress(tensor, options) == frame, "all targets write the same bytes");
  }
  expect(frame.size() <= compress_bound(dtype, shape[0]), "the bound holds");
  expect(decoded_everywhere(frame, true) == original, "the round trip is bit-identical");
  for (std::size_t i = 0; i + 3 <= edits.size(); i += 3) {
    frame[load<std::uint16_t>(&edits[i]) % frame.size()] ^= edits[i + 2];
    decoded_everywhere(frame, false);
    expect(decoded_everywhere(frame, true).value_or(original) == original, "damage does not pass");
  }
  return 0;
}
