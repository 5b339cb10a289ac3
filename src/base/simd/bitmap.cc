#include "base/simd/bitmap.h"

#include <algorithm>
#include <array>
#include <bit>

#include "base/bytes.h"
#include "base/match.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"

namespace gradwire {
namespace {

constexpr std::size_t kBytesAhead = 4096;

/// Compares at most 64 values. The comparisons fill bytes, which a compiler can vectorize.
template <typename T>
std::uint64_t unequal_bits(const T* values, std::size_t n, T other) noexcept {
  if constexpr (sizeof(T) == 1) {
    if (n == kMatchBytes) return ~match_mask(values, other);
  }
  std::array<std::uint8_t, kMatchBytes> is_equal{};
  for (std::size_t i = 0; i < n; ++i) is_equal[i] = values[i] == other ? 1 : 0;
  return match_mask(is_equal.data(), 0);
}

/// Turns eight bits into eight bytes. Byte k keeps only bit k, and becomes 1 unless that is clear.
std::uint64_t bytes_of_bits(std::uint8_t bits) noexcept {
  const std::uint64_t kept = bits * 0x0101010101010101U & 0x8040201008040201U;
  return (kept + 0x7f7f7f7f7f7f7f7fU) >> 7U & 0x0101010101010101U;
}

}  // namespace

void Bitmap::fill(std::size_t n) {
  size_ = count_ = n;
  words_.assign(n / kWordBits + 1, ~std::uint64_t{0});
  clear_padding();
}

template <typename T>
void Bitmap::mark_unequal(std::span<const T> values, T other) {
  assign(values.size(), [values, other](std::span<std::uint64_t> words) {
    const std::size_t whole = values.size() / kWordBits;
    simd::dispatch([=] {
      for (std::size_t w = 0; w < whole; ++w) {
        // Wide values are a tensor's own, which come from memory. Bytes are symbols in the cache.
        if (sizeof(T) > 1) fetch_ahead(&values[w * kWordBits], kWordBits * sizeof(T), kBytesAhead);
        words[w] = unequal_bits(&values[w * kWordBits], kWordBits, other);
      }
    });
    words[whole] =
        unequal_bits(values.data() + whole * kWordBits, values.size() % kWordBits, other);
  });
}

void Bitmap::invert() noexcept {
  for (std::uint64_t& word : words_) word = ~word;
  clear_padding();
  count_ = size_ - count_;
}

void Bitmap::include(const Bitmap& other) noexcept {
  for (std::size_t w = 0; w < words_.size(); ++w) words_[w] |= other.words_[w];
  recount();
}

void Bitmap::unpack(std::uint8_t* flags) const noexcept {
  const auto* const bytes = reinterpret_cast<const std::uint8_t*>(words_.data());
  const std::size_t whole = size_ / 8;
  for (std::size_t i = 0; i < whole; ++i) store(flags + 8 * i, bytes_of_bits(bytes[i]));
  for (std::size_t i = 8 * whole; i < size_; ++i) flags[i] = words_.back() >> (i % kWordBits) & 1U;
}

void Bitmap::clear_padding() noexcept {
  words_[size_ / kWordBits] &= (std::uint64_t{1} << size_ % kWordBits) - 1;
}

void Bitmap::recount() noexcept {
  clear_padding();
  count_ = simd::dispatch([&] {
    std::size_t count = 0;
    for (const std::uint64_t word : words_) count += std::popcount(word);
    return count;
  });
}

template void Bitmap::mark_unequal(std::span<const std::uint8_t>, std::uint8_t);
template void Bitmap::mark_unequal(std::span<const std::uint16_t>, std::uint16_t);
template void Bitmap::mark_unequal(std::span<const std::uint32_t>, std::uint32_t);
template void Bitmap::mark_unequal(std::span<const std::uint64_t>, std::uint64_t);

}  // namespace gradwire
