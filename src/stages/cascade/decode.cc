#include <algorithm>
#include <bit>

#include "base/fail.h"
#include "base/simd/simd.h"
#include "stages/cascade/cascade.h"

namespace gradwire::cascade {
namespace {

constexpr std::size_t padded(std::size_t n) { return (n + 63) / 64 * 64 + kPadding; }

void check_bitmap_padding(const std::uint8_t* bitmap, std::size_t n, const ByteReader& in) {
  if (n % 8 != 0 && bitmap[n / 8] >> (n % 8) != 0)
    fail(ErrorKind::corrupt, "bitmap before byte {}: padding bits are set", in.offset());
}

void check_code_padding(ByteSpan codes, std::size_t n, const ByteReader& in) {
  const auto last = static_cast<unsigned>(n % kGroup);
  const unsigned stride = (last + 3) / 4;
  unsigned padding = 0;
  for (unsigned i = last; i < 4 * stride; ++i)
    padding |= unsigned{codes[codes.size() - stride + i % stride]} >> (6 - 2 * (i / stride)) & 3U;
  if (padding != 0)
    fail(ErrorKind::corrupt, "tier codes before byte {}: padding bits are set", in.offset());
}

class StreamReader {
 public:
  StreamReader(ByteReader& in, Prefetcher& ahead) : in_(&in), ahead_(&ahead) {}

  void read(std::size_t n, unsigned depth, std::uint8_t* stack, std::uint8_t* dst) {
    if (n == 0) return;
    const std::size_t at = in_->offset();
    if (depth > kMaxDepth)
      fail(ErrorKind::corrupt, "stream at byte {}: nested more than {} deep", at, kMaxDepth);
    const std::uint8_t mode = in_->u8("stream mode");
    switch (static_cast<Mode>(mode)) {
      case Mode::stored:
        std::memcpy(dst, in_->bytes("stored symbols", n).data(), n);
        return;
      case Mode::constant:
        std::memset(dst, in_->u8("constant symbol"), n);
        return;
      case Mode::tier:
        read_tier(n, depth, stack, dst);
        return;
      case Mode::sparse:
        read_sparse(n, depth, stack, dst);
        return;
      case Mode::packed:
        read_packed(n, dst);
        return;
    }
    fail(ErrorKind::corrupt, "stream mode at byte {}: {} found, 0 to 4 allowed", at, mode);
  }

 private:
  void read_tier(std::size_t n, unsigned depth, std::uint8_t* stack, std::uint8_t* dst) {
    const ByteSpan tier = in_->bytes("tier values and codes", 3 + code_bytes(n));
    check_code_padding(tier, n, *in_);
    const std::size_t at = in_->offset();
    const auto m = static_cast<std::size_t>(in_->count("deferred", n));
    read(m, depth + 1, stack + padded(m), stack);
    if (!kernels().decode_tier(tier.data() + 3, n, tier.data(), stack, m, dst, *ahead_))
      fail(ErrorKind::corrupt, "deferred at byte {}: {} does not match the tier's codes", at, m);
  }

  void read_sparse(std::size_t n, unsigned depth, std::uint8_t* stack, std::uint8_t* dst) {
    const std::uint8_t common = in_->u8("common symbol");
    std::uint8_t* const bitmap = stack;
    std::uint8_t* const others = stack + padded(bitmap_bytes(n));
    read(bitmap_bytes(n), depth + 1, others, bitmap);
    const std::size_t m = count_bits(bitmap, n, *in_);
    read(m, depth + 1, others + padded(m), others);
    std::memset(dst, common, n);
    kernels().expand(others, n, bitmap, true, dst, *ahead_);
  }

  void read_packed(std::size_t n, std::uint8_t* dst) {
    const unsigned mask = in_->u8("packed mask");
    std::memset(dst, 0, n);
    for (unsigned bit = 1; bit < 256; bit <<= 1U) {
      if ((mask & bit) == 0) continue;
      const std::uint8_t* const bitmap = in_->bytes("packed bits", bitmap_bytes(n)).data();
      check_bitmap_padding(bitmap, n, *in_);
      kernels().deposit(bitmap, n, static_cast<std::uint8_t>(bit), dst);
    }
  }

  ByteReader* in_;
  Prefetcher* ahead_;
};

}  // namespace

std::size_t count_bits(const std::uint8_t* bitmap, std::size_t n, const ByteReader& in) {
  check_bitmap_padding(bitmap, n, in);
  return simd::dispatch([bitmap, bytes = bitmap_bytes(n)] {
    std::size_t count = 0;
    std::size_t i = 0;
    for (; i + 8 <= bytes; i += 8) count += std::popcount(load<std::uint64_t>(bitmap + i));
    for (; i < bytes; ++i) count += std::popcount(bitmap[i]);
    return count;
  });
}

const std::uint8_t* decode(ByteReader& in, std::size_t n, Workspace& work, std::uint8_t* buffer) {
  if (n > 0 && in.left() > (n + 31) / 32 * 32 && static_cast<Mode>(in.rest()[0]) == Mode::stored)
    return in.bytes("stored symbols", 1 + n).data() + 1;
  std::uint8_t* const stack =
      aligned_room(work.stack, kMaxDepth * (padded(n) + padded(bitmap_bytes(n))));
  StreamReader(in, work.ahead).read(n, 1, stack, buffer);
  return buffer;
}

}  // namespace gradwire::cascade
