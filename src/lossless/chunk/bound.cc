#include "lossless/chunk/bound.h"

#include "frame/tensor_body.h"

namespace gradwire::lossless {

std::size_t encoded_bound(DType dtype, std::uint64_t n) noexcept {
  constexpr std::size_t kMaxIndexEntry = 1 + 1 + 3;
  constexpr std::size_t kMaxSectionHead = 1 + 9;
  const std::size_t fixed =
      frame::kMaxPrelude + 4 * kMaxSectionHead + 2 + 9 * frame::kMaxDimensions + 3 + 2 + 8 + 16;
  const std::uint64_t chunks = (n + frame::kMaxChunkElements - 1) / frame::kMaxChunkElements;
  return static_cast<std::size_t>(n * element_size(dtype) + chunks * (kMaxIndexEntry + 8)) + fixed;
}

}  // namespace gradwire::lossless
