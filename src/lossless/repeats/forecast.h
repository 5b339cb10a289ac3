// Predicts from a sample whether zstd is worth its time on a tensor.
//
// zstd's two passes take about 10 ns per byte, ten times as long as the other pipelines, which
// leave about 0.7 of a byte. If zstd saves a share s of that, a saved byte costs 14 ns / s. At
// s = 1/32 that is 450 ns, the time that the byte would take on a link of 18 Mbit/s. A smaller
// saving pays on no link that training uses, so the sample must promise 1/32.
//
// Once zstd has run, that time is spent, and the result is kept from 1% on. Below that, it does not
// make up for slower slices and for the reader's need of zstd. The gap between the two thresholds
// absorbs the sample's error. In either case the saving must reach 4 KiB, a file system's block.
#pragma once

#include <algorithm>
#include <functional>

#include "lossless/repeats/chunked_tensor.h"

namespace gradwire::lossless {

inline constexpr std::size_t kMinSavedBytes = 4096;

/// `usual` is the size with the other pipelines.
constexpr bool is_real_saving(std::size_t with_zstd, std::size_t usual) noexcept {
  return with_zstd + std::max(kMinSavedBytes, usual / 100) <= usual;
}

/// Describes the tensor's chunks in the other pipelines.
struct UsualChunks {
  frame::Pipeline pipeline{};
  std::size_t elements;
  std::function<std::size_t(std::size_t c)> length;
  bool is_encoded;  ///< Otherwise `length` has to encode the chunk.
};

bool promises_saving(const ChunkedTensor& tensor, const CompressOptions& options,
                     const UsualChunks& usual);

}  // namespace gradwire::lossless
