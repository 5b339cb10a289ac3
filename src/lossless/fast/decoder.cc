#include "lossless/fast/decoder.h"

#include <algorithm>

#include "lossless/fast/block_decoder.h"
#include "lossless/fast/matrix.h"

namespace gradwire::lossless {
namespace {

class FastDecoder final : public ChunkDecoder {
 public:
  explicit FastDecoder(const frame::TensorBody& body)
      : ChunkDecoder(body), matrix_(fast::read_matrix(body)) {}

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    fast::BlockDecoder blocks(body(), c, matrix_, scratch.own<fast::BlockMemory>());
    std::uint8_t* dst = out.data();
    while (const std::size_t n = blocks.next(dst)) {
      blocks.write(0, n, dst);
      dst += n * header().element_bytes();
    }
  }

  /// A slice of this size stays in the L1 cache until the sink has read it.
  std::size_t slice_elements() const noexcept override {
    constexpr std::size_t kSliceBytes = 8192;
    return kSliceBytes / header().element_bytes();
  }

  void decode_slices(std::uint64_t c, std::uint8_t* buffer, Scratch& scratch,
                     const ValueSink& sink) const override {
    const std::size_t width = header().element_bytes();
    const std::size_t slice = slice_elements();
    std::uint64_t first = c * header().chunk_elements;
    fast::BlockDecoder blocks(body(), c, matrix_, scratch.own<fast::BlockMemory>());
    while (const std::size_t n = blocks.next(nullptr)) {
      for (std::size_t at = 0; at < n; at += slice) {
        const std::size_t count = std::min(slice, n - at);
        blocks.write(at, count, buffer);
        sink(first + at, {buffer, count * width});
      }
      first += n;
    }
  }

 private:
  fast::Matrix matrix_;
};

}  // namespace

std::unique_ptr<ChunkDecoder> make_fast_decoder(const frame::TensorBody& body) {
  return std::make_unique<FastDecoder>(body);
}

}  // namespace gradwire::lossless
