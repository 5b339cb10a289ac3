// Sequences of symbols to streams of bytes and back (docs/spec/format.md 4.2, 4.3), behind one
// interface.
// In: symbols as bytes and a resolved table.
// Out: streams, one behind the other, and their sizes.
// Assumes: an encoder's symbols are all codable by its table. A decoder assumes nothing of the
// bytes, but that 16 bytes past the last stream may be read (their values do not matter).
#pragma once

#include <cstdint>
#include <memory>
#include <span>

#include "base/simd/fetch.h"
#include "stages/entropy/table.h"

namespace gradwire::entropy {

inline constexpr unsigned kMaxStreamsLog2 = 5;
inline constexpr unsigned kMaxStreams = 1u << kMaxStreamsLog2;
inline constexpr std::size_t kReadSlack = 16;

/// Streams that a sequence has under a table: K for huffman, 1 for ans.
unsigned stream_count(const Table& table, unsigned streams_log2) noexcept;

/// Bytes that `encode` may write for n symbols, slack included.
constexpr std::size_t encode_room(std::size_t n) noexcept {
  // Both coders spend at most 2 bytes a symbol; the rest covers ANS states, and the padding and
  // slack of 32 streams.
  return 2 * n + 1024;
}

class SequenceEncoder {
 public:
  virtual ~SequenceEncoder() = default;
  /// Writes the streams of n symbols to dst (encode_room(n) bytes) and their sizes to sizes[0 ..
  /// stream count). Returns the bytes written, or SIZE_MAX when a stream does not fit a u16 size.
  virtual std::size_t encode(const std::uint8_t* symbols, std::size_t n, unsigned streams_log2,
                             std::uint8_t* dst, std::uint16_t* sizes) const = 0;
};

class SequenceDecoder {
 public:
  virtual ~SequenceDecoder() = default;
  /// Reads n symbols from streams of the given sizes, which lie at src one behind the other; writes
  /// exactly symbols[0 .. n). False when the bytes are no valid encoding (section, exact end,
  /// states). Meanwhile `ahead`, which is needed next, may be fetched to the cache.
  virtual bool decode(const std::uint8_t* src, std::span<const std::uint16_t> sizes, std::size_t n,
                      unsigned streams_log2, std::uint8_t* symbols,
                      const MemoryAhead& ahead) const = 0;
};

/// `symbols`: about how many will be coded in all; few get a coder that is quicker to build.
std::shared_ptr<const SequenceEncoder> make_encoder(const Table& table,
                                                    std::uint64_t symbols = UINT64_MAX);
std::shared_ptr<const SequenceDecoder> make_decoder(const Table& table,
                                                    std::uint64_t symbols = UINT64_MAX);

}  // namespace gradwire::entropy
