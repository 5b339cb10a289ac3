// The hashes and the positions with which the samplers of this folder look at a chunk.
#pragma once

#include <bit>

#include "base/bytes.h"

namespace gradwire::lossless {

inline constexpr std::uint64_t kHashMultiplier = 0x9E3779B97F4A7C15;

/// Returns a start below `end` in the w-th of equal parts. It varies, so as not to follow the rows.
inline std::size_t window_start(std::size_t w, std::size_t windows, std::size_t end) noexcept {
  const std::uint64_t jitter = (w + 1) * kHashMultiplier >> 48U;
  return (((w << 16U) + jitter) * end >> 16U) / windows;
}

/// Maps the bytes at some offsets of a chunk, which has at most 1 MiB, to those offsets. An entry
/// may replace an earlier one.
class OffsetTable {
 public:
  /// A key has 16 bytes if `has_long_keys`, and otherwise 8. Either way, 16 must be readable.
  static constexpr std::size_t kReadBytes = 16;

  OffsetTable(ByteSpan data, std::size_t entries, bool has_long_keys)
      : data_(data),
        slots_(std::bit_ceil(2 * entries), UINT32_MAX),
        shift_(static_cast<unsigned>(64 - std::countr_zero(slots_.size()))),
        high_mask_(has_long_keys ? UINT64_MAX : 0) {}

  void insert(std::size_t at) noexcept {
    const std::uint64_t hash = hash_at(at);
    slots_[hash >> shift_] = tag(hash) | static_cast<std::uint32_t>(at);
  }

  /// Returns an offset that probably has the same key, or one beyond the chunk. Zeros match
  /// nothing.
  std::size_t find(std::size_t at) const noexcept {
    const std::uint64_t hash = hash_at(at);
    return hash == 0 ? data_.size() : slots_[hash >> shift_] ^ tag(hash);
  }

 private:
  std::uint64_t hash_at(std::size_t at) const noexcept {
    const std::uint64_t low = load<std::uint64_t>(&data_[at]) * kHashMultiplier;
    return (std::rotl(low, 32) + (load<std::uint64_t>(&data_[at + 8]) & high_mask_)) *
           kHashMultiplier;
  }

  /// A slot has an offset, and above it further bits of the hash.
  static std::uint32_t tag(std::uint64_t hash) noexcept {
    return static_cast<std::uint32_t>(hash >> 32U) << 20U;
  }

  ByteSpan data_;
  std::vector<std::uint32_t> slots_;
  unsigned shift_;
  std::uint64_t high_mask_;
};

}  // namespace gradwire::lossless
