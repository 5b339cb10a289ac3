// What a sender remembers of a block in order to recognize it, also after it has changed a little.
#pragma once

#include <array>
#include <optional>

#include "base/bytes.h"

namespace gradwire::nccl::history {

/// A smaller block is not worth a page.
inline constexpr std::size_t kMinBlockBytes = 1024;

using Samples = std::array<std::uint16_t, 32>;

struct Fingerprint {
  std::uint64_t hash = 0;
  std::uint32_t bytes = 0;
  /// These are upper halves of 32-bit words, so each starts with a value's sign in f32, in the
  /// 16-bit types and in packed ones.
  Samples samples{};
  /// A slightly changed block is likely to keep at least one of these.
  std::array<std::uint32_t, 3> similarity_keys{};
};

/// The block has at least kMinBlockBytes.
Fingerprint fingerprint_of(ByteSpan block, std::uint64_t hash);
Fingerprint fingerprint_of(const Samples& samples, std::size_t bytes, std::uint64_t hash);

inline std::array<std::uint64_t, 4> keys_of(const Fingerprint& print) {
  return {print.hash, print.similarity_keys[0], print.similarity_keys[1], print.similarity_keys[2]};
}

/// Returns how much the samples differ, or nothing if the blocks seem unrelated.
std::optional<unsigned> distance(const Fingerprint& a, const Fingerprint& b);

/// Whether most samples have kept their sign and roughly their magnitude. That still holds when a
/// high learning rate moves f16 weights by dozens of units in the last place.
bool is_roughly_similar(const Fingerprint& a, const Fingerprint& b);

}  // namespace gradwire::nccl::history
