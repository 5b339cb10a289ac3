#include <algorithm>
#include <array>

#include "stages/cascade/kernels.h"

namespace gradwire::cascade {
namespace scalar {
namespace {

/// Calls visit(symbol index, code byte, shift) in symbol order.
template <typename Visit>
void for_each_code(std::size_t n, Visit visit) {
  for (std::size_t first = 0; first < n; first += kGroup) {
    const std::size_t end = std::min(n, first + kGroup);
    const std::size_t stride = code_bytes(end - first);
    for (std::size_t i = first, shift = 6; i < end; shift -= 2) {
      for (std::size_t j = 0; j < stride && i < end; ++j, ++i) visit(i, first / 4 + j, shift);
    }
  }
}

bool bit_at(const std::uint8_t* bitmap, std::size_t i) {
  return (unsigned{bitmap[i / 8]} >> (i % 8) & 1U) != 0;
}

std::size_t encode_tier(const std::uint8_t* src, std::size_t n, const std::uint8_t* values,
                        std::uint8_t* codes, std::uint8_t* rest, Prefetcher& /*ahead*/) {
  std::array<std::uint8_t, 256> code_of{};
  code_of.fill(kDeferred);
  for (std::uint8_t code = kDeferred; code-- > 0;) code_of[values[code]] = code;
  std::fill_n(codes, code_bytes(n), 0);
  std::size_t m = 0;
  for_each_code(n, [&](std::size_t i, std::size_t byte, std::size_t shift) {
    const unsigned code = code_of[src[i]];
    codes[byte] |= static_cast<std::uint8_t>(code << shift);
    rest[m] = src[i];
    m += code == kDeferred ? 1 : 0;
  });
  return m;
}

bool decode_tier(const std::uint8_t* codes, std::size_t n, const std::uint8_t* values,
                 const std::uint8_t* rest, std::size_t m, std::uint8_t* dst,
                 Prefetcher& /*ahead*/) {
  const std::uint32_t named = values[0] | unsigned{values[1]} << 8U | unsigned{values[2]} << 16U;
  std::size_t used = 0;
  for_each_code(n, [&](std::size_t i, std::size_t byte, std::size_t shift) {
    const unsigned code = unsigned{codes[byte]} >> shift & 3U;
    dst[i] = static_cast<std::uint8_t>((named | std::uint32_t{rest[std::min(used, m)]} << 24U) >>
                                       (8 * code));
    used += code == kDeferred ? 1 : 0;
  });
  return used == m;
}

std::size_t mark(const std::uint8_t* src, std::size_t n, std::uint8_t mask, std::uint8_t value,
                 std::uint8_t* bitmap) {
  std::fill_n(bitmap, (n + 31) / 32 * 4, 0);
  std::size_t count = 0;
  for (std::size_t i = 0; i < n; ++i) {
    const unsigned bit = (src[i] & mask) != value ? 1 : 0;
    bitmap[i / 8] |= static_cast<std::uint8_t>(bit << (i % 8));
    count += bit;
  }
  return count;
}

void compact(const std::uint8_t* src, std::size_t n, const std::uint8_t* bitmap, bool bit,
             std::uint8_t* dst, Prefetcher& /*ahead*/) {
  for (std::size_t i = 0; i < n; ++i) {
    *dst = src[i];
    dst += bit_at(bitmap, i) == bit ? 1 : 0;
  }
}

void expand(const std::uint8_t* src, std::size_t n, const std::uint8_t* bitmap, bool bit,
            std::uint8_t* dst, Prefetcher& /*ahead*/) {
  for (std::size_t i = 0; i < n; ++i) {
    if (bit_at(bitmap, i) == bit) dst[i] = *src++;
  }
}

void deposit(const std::uint8_t* bitmap, std::size_t n, std::uint8_t mask, std::uint8_t* dst) {
  for (std::size_t i = 0; i < n; ++i)
    dst[i] |= static_cast<std::uint8_t>(mask * static_cast<unsigned>(bit_at(bitmap, i)));
}

constexpr Kernels kTable{
    .encode_tier = encode_tier,
    .decode_tier = decode_tier,
    .mark = mark,
    .compact = compact,
    .expand = expand,
    .deposit = deposit,
};

}  // namespace
}  // namespace scalar

const Kernels& scalar_kernels() noexcept { return scalar::kTable; }

}  // namespace gradwire::cascade
