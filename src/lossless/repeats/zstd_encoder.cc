#include "lossless/repeats/zstd_encoder.h"

#include <new>

namespace gradwire::lossless {

ZstdEncoder::ZstdEncoder(const zstd::Library& library, int level)
    : library_(&library),
      context_(library.create_context(), library.free_context),
      thorough_level_(level >= 3 ? 5 : 3) {
  if (!context_) throw std::bad_alloc();
}

// Level 1 of zstd is best on long runs, but ignores matches as short as one f32. Those halve the
// size of dequantized weights, so a second pass looks for them unless little is left to gain.
ByteSpan ZstdEncoder::encode(ByteSpan data) {
  constexpr int kDefaultMinMatch = 0;
  compress(data, 1, kDefaultMinMatch, quick_);
  if (quick_.size() <= data.size() / 32) return quick_;
  compress(data, thorough_level_, 4, thorough_);
  return thorough_.size() < quick_.size() ? thorough_ : quick_;
}

void ZstdEncoder::compress(ByteSpan data, int level, int min_match, Buffer& out) {
  library_->set_parameter(context_.get(), zstd::kLevelParameter, level);
  library_->set_parameter(context_.get(), zstd::kMinMatchParameter, min_match);
  out.resize(library_->compress_bound(data.size()));
  const std::size_t size =
      library_->compress(context_.get(), out.data(), out.size(), data.data(), data.size());
  // Error codes are huge sizes. With this much room, only an allocation can fail.
  if (size > out.size()) throw std::bad_alloc();
  out.resize(size);
}

}  // namespace gradwire::lossless
