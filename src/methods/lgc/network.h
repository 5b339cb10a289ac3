// The networks of learned compression: an encoder that makes a quarter of the floats of a run of
// values, say, and a decoder that makes the values of them (Abrahamyan et al. 2021, LGC).
// In: the bytes of a network (docs/spec/exchange-protocol.md 9.4);
// values near 1. Out: codes; values. Assumes: nothing of the bytes. A network is read once and used
// by one thread at a time. Sums have one order on every CPU, so that ranks decode the same bits.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "base/bytes.h"
#include "methods/lgc/convolution.h"

namespace gradwire::lossy {

class Network {
 public:
  /// Throws corrupt | truncated | unsupported, with the place, for bytes that are no network, and
  /// limit for one of more than 2^24 weights.
  explicit Network(ByteSpan bytes);

  /// What it was read from.
  const Bytes& bytes() const noexcept { return bytes_; }
  /// XXH3-64 of the bytes.
  std::uint64_t hash() const noexcept { return hash_; }
  const Architecture& architecture() const noexcept { return architecture_; }

  /// Floats of the code of n values.
  std::size_t code_size(std::size_t n) const noexcept { return lossy::code_size(architecture_, n); }
  /// `code` has code_size(values.size()) floats. Values that are not finite, and those that are too
  /// large for the weights, give codes that are not.
  void encode(std::span<const float> values, std::span<float> code);
  void decode(std::span<const float> code, std::span<float> values);

 private:
  /// Replaces `current_` by the last layer's output.
  void apply(std::span<const Convolution> layers);

  Bytes bytes_;
  std::uint64_t hash_ = 0;
  Architecture architecture_;
  std::vector<Convolution> encoder_, decoder_;
  Sequence current_, next_;
};

}  // namespace gradwire::lossy
