#include "lossless/hybrid_huffman/huffman_streams.h"

#include <numeric>

#include "base/fail.h"
#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

using StreamSizes = std::array<std::uint16_t, 4>;

std::span<std::uint16_t> sizes_for(std::size_t symbols, StreamSizes& sizes) noexcept {
  return std::span(sizes).first(std::size_t{1} << streams_log2(symbols));
}

}  // namespace

void write_streams(const entropy::SequenceEncoder& encoder, ByteSpan symbols, ByteWriter& out) {
  const std::size_t n = symbols.size();
  StreamSizes sizes{};
  // NOLINTNEXTLINE(*-member-init): the encoder writes it.
  std::array<std::uint8_t, entropy::encode_room(kBlockValues)> streams;
  const std::size_t bytes =
      encoder.encode(symbols.data(), n, streams_log2(n), streams.data(), sizes.data());
  out.bytes(bytes_of(sizes_for(n, sizes)));
  out.bytes({streams.data(), bytes});
}

void read_streams(const entropy::SequenceDecoder& decoder, ByteReader& in,
                  std::span<std::uint8_t> symbols, const MemoryAhead& ahead) {
  const std::size_t n = symbols.size();
  const std::size_t at = in.offset();
  StreamSizes memory{};
  const std::span sizes = sizes_for(n, memory);
  for (std::uint16_t& size : sizes) size = in.u16("stream size");
  const ByteSpan streams = in.bytes("streams", std::accumulate(sizes.begin(), sizes.end(), 0U));
  if (!decoder.decode(streams.data(), sizes, n, streams_log2(n), symbols.data(), ahead))
    fail(ErrorKind::corrupt, "streams at byte {}: they do not hold exactly {} symbols", at, n);
}

}  // namespace gradwire::lossless::hybrid_huffman
