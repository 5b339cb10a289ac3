#include "delta/changed_positions.h"

#include <algorithm>
#include <bit>
#include <vector>

#include "base/simd/bitmap.h"
#include "base/simd/simd.h"
#include "delta/words.h"

namespace gradwire::delta {
namespace {

constexpr std::size_t kAtOnce = 4096;  ///< elements, whose differences stay in the cache

template <typename Word>
void exclusive_or(const std::uint8_t* a, const std::uint8_t* b, std::span<Word> out) noexcept {
  auto* const bytes = reinterpret_cast<std::uint8_t*>(out.data());
  for (std::size_t i = 0; i < out.size_bytes(); ++i) bytes[i] = a[i] ^ b[i];
}

}  // namespace

template <typename Index>
std::optional<std::size_t> changed_positions(ByteSpan now, ByteSpan before, std::size_t width,
                                             std::span<Index> positions) {
  return with_word(width, [&]<typename Word>(Word zero) -> std::optional<std::size_t> {
    const std::size_t size = now.size() / width;
    std::vector<Word> differences(std::min(size, kAtOnce));
    Bitmap changed;
    std::size_t count = 0;
    for (std::size_t first = 0; first < size; first += kAtOnce) {
      const auto part = std::span(differences).first(std::min(size - first, kAtOnce));
      simd::dispatch([&] { exclusive_or(&now[first * width], &before[first * width], part); });
      changed.mark_unequal<Word>(part, zero);
      if (changed.count() > positions.size() - count) return std::nullopt;
      std::size_t at = first;
      for (std::uint64_t bits : changed.words()) {
        for (; bits != 0; bits &= bits - 1)
          positions[count++] = static_cast<Index>(at + std::countr_zero(bits));
        at += Bitmap::kWordBits;
      }
    }
    return count;
  });
}

template std::optional<std::size_t> changed_positions(ByteSpan, ByteSpan, std::size_t,
                                                      std::span<std::int32_t>);
template std::optional<std::size_t> changed_positions(ByteSpan, ByteSpan, std::size_t,
                                                      std::span<std::int64_t>);

}  // namespace gradwire::delta
