// Decodes frames into new memory without clearing it first, as a Tensor's vector would. Only the
// bindings use it. C++ callers avoid that cost with decompress_into() or by reusing a Tensor.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "api/open_tensor.h"
#include "base/buffer.h"
#include "gradwire/compress.h"

namespace gradwire::api {

struct UnclearedTensor {
  DType dtype = DType::u8;
  std::vector<std::uint64_t> shape;
  Buffer data;
};

/// Gives the results and the errors of Decompressor::decompress(), for one caller at a time.
class UnclearedDecompressor {
 public:
  explicit UnclearedDecompressor(const DecompressOptions& options);

  UnclearedTensor decompress(std::span<const std::uint8_t> frame);

 private:
  DecompressOptions options_;
  DecodeScratch scratch_;
};

}  // namespace gradwire::api
