// Where a receiver keeps a block: docs/spec/history.md.
#pragma once

#include <cstddef>
#include <cstdint>

#include "delta/block_delta.h"

namespace gradwire::nccl::history {

inline constexpr std::size_t kBlockBytes = delta::kBlockBytes;
inline constexpr std::size_t kPageBytes = std::size_t{4} << 10U;
inline constexpr std::size_t kSegmentPages = 512;
/// A segment is one huge page on x86-64.
inline constexpr std::size_t kSegmentBytes = kSegmentPages * kPageBytes;

constexpr std::size_t pages_for(std::size_t bytes) { return (bytes + kPageBytes - 1) / kPageBytes; }

struct Slot {
  std::uint32_t segment = 0;  ///< 0 for no slot
  std::uint16_t page = 0;
};

enum class Note : std::uint32_t { none, release, demand, lifetime };

/// Ends a payload that uses any slot or has a note. The layout in memory is that on the wire.
struct Trailer {
  std::uint64_t history = 0;
  Note note = Note::none;
  std::uint32_t number = 0;
};

}  // namespace gradwire::nccl::history
