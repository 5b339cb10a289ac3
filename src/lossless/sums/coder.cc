#include "lossless/sums/coder.h"

#include <algorithm>

#include "base/fail.h"
#include "lossless/sums/lower_halves.h"
#include "lossless/tensor_decoder.h"
#include "lossless/tensor_encoder.h"

namespace gradwire::lossless::sums {
namespace {

constexpr std::size_t kSectionValues = fast::kBlockElements;
/// The header holds the divisor and the size of the sections.
constexpr std::size_t kHeaderBytes = 5;

template <typename Byte>
std::span<Byte> section_at(std::span<Byte> values, std::size_t first) {
  return values.subspan(4 * first, std::min(4 * kSectionValues, values.size() - 4 * first));
}

Parts<std::uint8_t> reserve_parts(Memory& memory, std::size_t values) {
  return {
      .upper_halves = cascade::aligned_room(memory.upper_halves, 2 * values),
      .counts = cascade::aligned_room(memory.counts, kSectionValues + cascade::kPadding),
      .errors = cascade::aligned_room(memory.errors, kSectionValues + cascade::kPadding),
      .bits = nullptr,
  };
}

void decode_upper_halves(ByteSpan bytes, Scratch& scratch, std::span<std::uint8_t> out) {
  const frame::TensorBody body = frame::read_tensor_body(bytes, 0, 0, false, out.size());
  if (body.header.bytes() != out.size())
    fail(ErrorKind::corrupt, "the upper halves of its sums do not have {} bytes", out.size());
  TensorDecoder(body, false).decode_all(out, scratch);
}

}  // namespace

std::optional<std::size_t> encode(ByteSpan values, unsigned divisor, Memory& memory,
                                  std::span<std::uint8_t> out) {
  const std::size_t total = in_whole_groups(values.size() / 4);
  Parts<std::uint8_t> parts = reserve_parts(memory, total);
  const ByteSpan upper_halves(parts.upper_halves, 2 * total);
  cascade::Code count_code;
  cascade::Code error_code;
  std::size_t size = kHeaderBytes;
  for (std::size_t first = 0; first < total; first += kSectionValues) {
    const std::size_t n = std::min(kSectionValues, total - first);
    if (size + 4 * (n + 1) + cascade::kPadding > out.size()) return std::nullopt;
    parts.bits = &out[size + 2];
    const std::size_t packed = split_values(section_at(values, first), divisor, parts);
    store(&out[size], static_cast<std::uint16_t>(packed));
    // Hashing has read this piece, and would otherwise wait for the memory of the next one.
    memory.work.ahead = Prefetcher(&values[4 * first], values.size(), 4 * n, nullptr, 0, 0);
    std::uint8_t* end =
        cascade::encode({parts.counts, n}, count_code, memory.work, parts.bits + packed);
    if (divisor > 1) end = cascade::encode({parts.errors, n}, error_code, memory.work, end);
    size = static_cast<std::size_t>(end - out.data());
    parts.upper_halves += 2 * n;
  }
  if (size + kBitsPadding + encoded_bound(DType::bf16, total) + kFastSlack > out.size())
    return std::nullopt;
  out[0] = static_cast<std::uint8_t>(divisor);
  store(&out[1], static_cast<std::uint32_t>(size - kHeaderBytes));
  const std::array<std::uint64_t, 1> shape{total};
  const TensorView tensor{.dtype = DType::bf16, .shape = shape, .data = upper_halves};
  size += encode_fast(tensor, memory.encoder, &out[size]);
  std::fill_n(&out[size], kBitsPadding, 0);
  return size + kBitsPadding;
}

void decode(ByteSpan body, Memory& memory, std::span<std::uint8_t> values) {
  static_assert(kBitsPadding >= frame::kTrailerSlack);
  ByteReader in(body.first(body.size() - std::min(body.size(), kBitsPadding)));
  const ByteSpan header = in.bytes("header of sums", kHeaderBytes);
  const unsigned divisor = header[0];
  if (divisor % 2 == 0 || divisor > kMaxDivisor || values.size() % 4 != 0)
    fail(ErrorKind::corrupt, "{} bytes cannot be sums with the divisor {}", values.size(), divisor);
  ByteReader sections(in.bytes("sections", load<std::uint32_t>(&header[1])), kHeaderBytes);

  const std::size_t total = in_whole_groups(values.size() / 4);
  const Parts<std::uint8_t> buffers = reserve_parts(memory, total);
  decode_upper_halves(in.rest(), memory.decoder, {buffers.upper_halves, 2 * total});
  for (std::size_t first = 0; first < total; first += kSectionValues) {
    const std::size_t n = std::min(kSectionValues, total - first);
    const auto packed = load<std::uint16_t>(sections.bytes("size of packed bits", 2).data());
    const ByteSpan bits = sections.bytes("packed bits", packed);
    memory.work.ahead = Prefetcher(&values[4 * first], 0, 4 * n, bits.data(), 0, packed);
    const std::uint8_t* const counts = cascade::decode(sections, n, memory.work, buffers.counts);
    if (packed_bytes({counts, n}, divisor) != bits.size())
      fail(ErrorKind::corrupt, "the counts before byte {} do not fit their bits",
           sections.offset());
    const Parts<const std::uint8_t> parts{
        .upper_halves = buffers.upper_halves + 2 * first,
        .counts = counts,
        .errors = cascade::decode(sections, divisor > 1 ? n : 0, memory.work, buffers.errors),
        .bits = bits.data(),
    };
    join_values(parts, divisor, section_at(values, first));
  }
  sections.expect_end("sections");
}

}  // namespace gradwire::lossless::sums
