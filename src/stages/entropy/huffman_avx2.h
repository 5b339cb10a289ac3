// Encodes a Huffman stream with AVX2, for codes of at most 16 symbols. Such a code fits into three
// registers, so 32 symbols are looked up at once.
#pragma once

#include <array>

#include "base/bytes.h"
#include "base/simd/simd.h"

namespace gradwire::entropy {

/// Has the low and high byte of each symbol's code, with its first bit lowest, and its length.
struct SmallCode {
  static constexpr std::size_t kSymbols = 16;
  std::array<std::uint8_t, kSymbols> low{}, high{}, lengths{};
};

#ifdef GRADWIRE_HAS_AVX2
/// Does what HuffmanEncoder::encode_stream does. It needs simd::Target::avx2.
std::size_t encode_stream_avx2(const SmallCode& code, ByteSpan symbols, std::uint8_t* dst) noexcept;
#endif

}  // namespace gradwire::entropy
