// A byte-symbol coder without code tables or bit-serial steps (docs/spec/format.md 13.3). Each
// tier names three frequent values in 2 bits and defers all other symbols to the next tier. In:
// bytes; blocks that fit the L1 cache are fastest. Out: a stream of at most n + 1 bytes, which does
// not record n. Assumes: kPadding accessible bytes after the symbols and after the encoder's n + 1
// output bytes, and 16 readable bytes after the decoder's input. That input is untrusted.
#pragma once

#include <array>

#include "base/buffer.h"
#include "base/bytes.h"
#include "stages/cascade/kernels.h"

namespace gradwire::cascade {

enum class Mode : std::uint8_t { stored = 0, constant = 1, tier = 2, sparse = 3, packed = 4 };

inline constexpr unsigned kMaxDepth = 8;  ///< of nested streams, the outermost included
inline constexpr std::size_t kMaxTiers = kMaxDepth - 2;

/// At least n bytes of `buffer` that start at a cache line; the contents are unspecified.
inline std::uint8_t* aligned_room(Buffer& buffer, std::size_t n) {
  if (buffer.size() < n + 63) buffer = Buffer(n + 63);
  return buffer.data() + (-reinterpret_cast<std::uintptr_t>(buffer.data()) & 63U);
}

/// Reusable memory of one thread.
struct Workspace {
  Buffer stack;
  Prefetcher ahead;  ///< optional
};

/// The code chosen from a sample. Passing the same one for similar blocks saves choosing it again;
/// encode() replaces it when it is old or stops fitting.
struct Code {
  Mode mode = Mode::stored;
  std::size_t tiers = 0;
  std::array<std::uint8_t, 1 + 3 * kMaxTiers> values{};  ///< by descending frequency
  unsigned uses_left = 0;
  std::size_t symbols = 0, bytes = 0;  ///< of the block that it was chosen for
};

/// Returns the end of the stream.
std::uint8_t* encode(ByteSpan symbols, Code& code, Workspace& work, std::uint8_t* dst);

/// Reads a stream of n symbols and returns their address: `buffer`, or the input if they are stored
/// there. They are readable up to n + 16 and the next multiple of 32. Throws `corrupt` or
/// `truncated`.
const std::uint8_t* decode(ByteReader& in, std::size_t n, Workspace& work, std::uint8_t* buffer);

/// The number of set bits in a bitmap of n bits. Throws `corrupt` if its padding bits are set.
std::size_t count_bits(const std::uint8_t* bitmap, std::size_t n, const ByteReader& in);

}  // namespace gradwire::cascade
