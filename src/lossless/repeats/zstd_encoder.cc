#include "lossless/repeats/zstd_encoder.h"

#include <new>

namespace gradwire::lossless {
namespace {

constexpr int kShortMatch = 4;

}  // namespace

ZstdEncoder::ZstdEncoder(int level)
    : context_(ZSTD_createCCtx(), ZSTD_freeCCtx), thorough_level_(level >= 3 ? 5 : 3) {
  if (!context_) throw std::bad_alloc();
}

// Level 1 of zstd is best on long runs, but ignores matches as short as one f32. Those halve the
// size of dequantized weights, so a second pass looks for them unless little is left to gain.
std::size_t ZstdEncoder::encode(ByteSpan data, Bytes& frame) {
  constexpr int kDefaultMinMatch = 0;
  const ByteSpan quick = compress(data, 1, kDefaultMinMatch);
  frame.assign(quick.begin(), quick.end());
  if (frame.size() <= data.size() / 32) return 0;
  const ByteSpan thorough = compress(data, thorough_level_, kShortMatch);
  if (thorough.size() < frame.size()) frame.assign(thorough.begin(), thorough.end());
  return quick.size() - frame.size();
}

std::size_t ZstdEncoder::size_with_short_matches(ByteSpan data) {
  return compress(data, thorough_level_, kShortMatch).size();
}

ByteSpan ZstdEncoder::compress(ByteSpan data, int level, int min_match) {
  ZSTD_CCtx_setParameter(context_.get(), ZSTD_c_compressionLevel, level);
  ZSTD_CCtx_setParameter(context_.get(), ZSTD_c_minMatch, min_match);
  buffer_.resize(ZSTD_compressBound(data.size()));
  const std::size_t size =
      ZSTD_compress2(context_.get(), buffer_.data(), buffer_.size(), data.data(), data.size());
  // Error codes are huge sizes. With this much room, only an allocation can fail.
  if (size > buffer_.size()) throw std::bad_alloc();
  return {buffer_.data(), size};
}

}  // namespace gradwire::lossless
