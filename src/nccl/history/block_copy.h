// Copies blocks into and out of the history.
#pragma once

#include "base/bytes.h"
#include "base/simd/fetch.h"
#include "base/simd/vector.h"

namespace gradwire::nccl::history {

#ifdef GRADWIRE_VECTOR
/// Returns how many bytes it has done.
GRADWIRE_VECTOR inline std::size_t copy_vectors(ByteSpan from, std::uint8_t* to) {
  constexpr std::size_t kFetchDistance = 1024;  // The history is far larger than the caches.
  std::size_t at = 0;
  for (; at + 64 <= from.size(); at += 64) {
    fetch_ahead(&from[at], 64, kFetchDistance);
    fetch_ahead(to + at, 64, kFetchDistance);
    const vec::Vec first = vec::load(&from[at]);
    const vec::Vec second = vec::load(&from[at + 32]);
    vec::store(to + at, first);
    vec::store(to + at + 32, second);
  }
  return at;
}
#endif

/// At this size glibc's memcpy uses `rep movsb`, which some alignments slow severalfold on AMD
/// CPUs.
inline void copy_block(ByteSpan from, std::uint8_t* to) {
  std::size_t done = 0;
#ifdef GRADWIRE_VECTOR
  if (simd::target() != simd::Target::scalar) done = copy_vectors(from, to);
#endif
  std::memcpy(to + done, from.data() + done, from.size() - done);
}

}  // namespace gradwire::nccl::history
