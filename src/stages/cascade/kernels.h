// The inner loops of the cascade coder, one table per instruction set.
// In: byte symbols, 2-bit codes and bitmaps (docs/spec/format.md 13.3).
// Out: identical bytes from every table.
// Assumes: kPadding writable bytes after every output and, unless a kernel says otherwise, as many
// readable bytes after every input. Their values never affect a result, nor a branch or an
// address, which Valgrind would report.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/simd/prefetcher.h"

namespace gradwire::cascade {

inline constexpr std::size_t kPadding = 192;
inline constexpr std::size_t kGroup = 128;  ///< symbols whose codes are interleaved
inline constexpr unsigned kDeferred = 3;    ///< the code of a symbol that is left to the next tier

constexpr std::size_t code_bytes(std::size_t n) noexcept { return (n + 3) / 4; }
constexpr std::size_t bitmap_bytes(std::size_t n) noexcept { return (n + 7) / 8; }

struct Kernels {
  /// Writes the codes of n symbols for three `values`, of which only the first may be repeated.
  /// Copies the deferred symbols to `rest` and returns their number.
  std::size_t (*encode_tier)(const std::uint8_t* src, std::size_t n, const std::uint8_t* values,
                             std::uint8_t* codes, std::uint8_t* rest, Prefetcher& ahead);
  /// Returns false unless the codes defer exactly m symbols. `codes` needs only 16 bytes of
  /// padding.
  bool (*decode_tier)(const std::uint8_t* codes, std::size_t n, const std::uint8_t* values,
                      const std::uint8_t* rest, std::size_t m, std::uint8_t* dst,
                      Prefetcher& ahead);
  /// Sets bit i if (src[i] & mask) != value and clears the bits up to the next multiple of 32.
  /// Returns the number of set bits.
  std::size_t (*mark)(const std::uint8_t* src, std::size_t n, std::uint8_t mask, std::uint8_t value,
                      std::uint8_t* bitmap);
  /// Copies the symbols whose bit equals `bit`.
  void (*compact)(const std::uint8_t* src, std::size_t n, const std::uint8_t* bitmap, bool bit,
                  std::uint8_t* dst, Prefetcher& ahead);
  /// The inverse of compact: the other bytes of dst keep their values. `src` needs only 16 bytes
  /// of padding, and `bitmap` 3.
  void (*expand)(const std::uint8_t* src, std::size_t n, const std::uint8_t* bitmap, bool bit,
                 std::uint8_t* dst, Prefetcher& ahead);
  /// dst[i] |= mask where bit i is set. `bitmap` needs only 3 bytes of padding.
  void (*deposit)(const std::uint8_t* bitmap, std::size_t n, std::uint8_t mask, std::uint8_t* dst);
};

const Kernels& scalar_kernels() noexcept;
/// The table for simd::target().
const Kernels& kernels() noexcept;

}  // namespace gradwire::cascade
