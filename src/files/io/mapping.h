// Memory-mapped files whose pages are released as soon as they have been read.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace gradwire::cli {

using Bytes = std::vector<std::uint8_t>;
using ByteSpan = std::span<const std::uint8_t>;

/// A read-only mapping. For the main thread only.
class Mapping {
 public:
  /// `size` must not be 0. Throws Error(io).
  Mapping(int descriptor, std::size_t size);
  ~Mapping();
  Mapping(const Mapping&) = delete;
  Mapping& operator=(const Mapping&) = delete;
  Mapping(Mapping&&) = delete;
  Mapping& operator=(Mapping&&) = delete;

  ByteSpan bytes() const { return {data_, size_}; }

 private:
  std::uint8_t* data_;
  std::size_t size_;
};

/// Drops the pages around `part` from resident memory; they stay readable. Does nothing for memory
/// outside a Mapping.
void release_pages(ByteSpan part);

}  // namespace gradwire::cli
