#include "lossless/repeats/chunk_sample.h"

#include <algorithm>
#include <bitset>
#include <cmath>
#include <cstring>

namespace gradwire::lossless {
namespace {

/// zstd looks a copy up by its first few bytes. It misses distant ones in data with few byte
/// values, such as bool, and sparse data has copies by chance. Only a trial tells what those are
/// worth.
bool is_distinctive(ByteSpan bytes) {
  constexpr std::size_t kMinByteValues = 10;
  std::bitset<256> seen;
  for (const std::uint8_t byte : bytes) seen[byte] = true;
  return seen.count() >= kMinByteValues;
}

}  // namespace

ChunkSample::ChunkSample(ByteSpan chunk, DType dtype, RepeatHint hint)
    : chunk_(chunk), width_(element_size(dtype)), draws_zeros_(!is_float(dtype)) {
  if (hint == RepeatHint::copies) {
    // Any block has an entry or two. The odd stride reaches every column of the usual matrices.
    const std::size_t stride = kBlockBytes / 2 - width_;
    const std::size_t entries = (chunk.size() - OffsetTable::kReadBytes) / stride;
    table_.emplace(chunk, entries, true);
    for (std::size_t i = entries; i-- > 0;) table_->insert(i * stride);  // The first one stays.
  }
  const std::size_t blocks = chunk.size() / kBlockBytes;
  const std::size_t windows = std::clamp<std::size_t>(blocks / 16, 8, 256);
  double copies = 0;
  double nonzero = 0;
  double drawn = 0;
  for (std::size_t w = 0; w < windows; ++w) {
    const Block kind = classify(window_start(w, windows, blocks));
    copies += kind == Block::copy ? 1 : 0;
    nonzero += kind == Block::zeros ? 0 : 1;
    drawn += is_drawn(kind) ? 1 : 0;
  }
  if (copies > 0) {
    // The count is lowered by its standard deviation, and by the copies that zstd overlooks because
    // it takes long strides through noise. Those are up to a quarter of the rare ones.
    const double noise = 1 - copies / nonzero;
    const double doubtful = std::min(std::sqrt(copies * noise) + copies * noise / 4, copies);
    copied_share_ = (copies - doubtful) / nonzero;
    drawn += doubtful;
  }
  represented_bytes_ = static_cast<double>(chunk.size()) * drawn / static_cast<double>(windows);
}

ChunkSample::Block ChunkSample::classify(std::size_t block) const {
  constexpr std::size_t kWord = sizeof(std::uint64_t);
  const std::size_t start = block * kBlockBytes;
  const ByteSpan bytes = chunk_.subspan(start, kBlockBytes);
  if (std::memcmp(bytes.data(), &bytes[kWord], kBlockBytes - kWord) == 0)
    return load<std::uint64_t>(bytes.data()) == 0 ? Block::zeros : Block::copy;
  for (std::size_t i = 0; table_ && i + OffsetTable::kReadBytes <= kBlockBytes; i += width_) {
    const std::size_t other = table_->find(start + i);
    if (other < i || other >= start + i) continue;
    if (std::memcmp(&chunk_[other - i], bytes.data(), kBlockBytes) == 0)
      return is_distinctive(bytes) ? Block::copy : Block::other;
  }
  return Block::other;
}

Bytes ChunkSample::draw(std::size_t bytes, std::size_t runs) const {
  const std::size_t part = chunk_.size() / kBlockBytes / runs;
  Bytes sample;
  sample.reserve(bytes + kBlockBytes);
  for (std::size_t run = 0; run < runs; ++run) {
    const std::size_t first = window_start(run, runs, runs * part);
    const std::size_t wanted = bytes * (run + 1) / runs;
    for (std::size_t i = 0; i < part && sample.size() < wanted; ++i) {
      const std::size_t block = run * part + (first + i) % part;
      if (is_drawn(classify(block)))
        ByteWriter(sample).bytes(chunk_.subspan(block * kBlockBytes, kBlockBytes));
    }
  }
  return sample;
}

}  // namespace gradwire::lossless
