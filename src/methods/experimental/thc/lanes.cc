#include "methods/experimental/thc/lanes.h"

#include <algorithm>

#include "base/fail.h"
#include "base/simd/simd.h"
#include "lossy/codec/packed.h"
#include "methods/experimental/thc/table.h"

namespace gradwire::lossy {
namespace {

struct Layout {
  unsigned per_word, bits;
};
constexpr Layout kLayouts[] = {{4, 8}, {3, 10}, {2, 16}, {1, 32}};

constexpr std::uint64_t kMostWord = 0x7fffffff;

/// sum over lanes k of 2^(bits k)
constexpr std::uint64_t ones(const Layout& layout) noexcept {
  std::uint64_t sum = 0;
  for (unsigned k = 0; k < layout.per_word; ++k) sum += std::uint64_t{1} << (layout.bits * k);
  return sum;
}

// A word with all lanes is worth ones * entry at most.
template <unsigned kPerWord, unsigned kBits>
void pack_words(const std::uint8_t* integers, std::size_t words, std::uint32_t bias,
                std::int32_t* out) noexcept {
  for (std::size_t w = 0; w < words; ++w) {
    std::uint32_t word = 0;
    if constexpr (kBits == 8)
      word = load<std::uint32_t>(&integers[kPerWord * w]);  // they lie as in a word already
    else
      for (unsigned k = 0; k < kPerWord; ++k)
        word += std::uint32_t{integers[kPerWord * w + k]} << (kBits * k);
    out[w] = static_cast<std::int32_t>(word - bias);
  }
}

template <unsigned kPerWord, unsigned kBits>
void unpack_words(const std::int32_t* words, std::size_t n, std::uint32_t bias,
                  std::uint32_t* sums) noexcept {
  constexpr std::uint32_t kMask = kBits == 32 ? ~0u : (1u << kBits % 32) - 1;
  for (std::size_t w = 0; w < n; ++w) {
    const std::uint32_t word = static_cast<std::uint32_t>(words[w]) + bias;
    for (unsigned k = 0; k + 1 < kPerWord; ++k)
      sums[kPerWord * w + k] = word >> (kBits * k) & kMask;
    sums[kPerWord * w + kPerWord - 1] = word >> (kBits * (kPerWord - 1));  // and all that is above
  }
}

/// Calls `use.template operator()<per_word, bits>()`.
template <typename Use>
void with_layout(const Lanes& lanes, const Use& use) {
  if (lanes.per_word == 4) return use.template operator()<4, 8>();
  if (lanes.per_word == 3) return use.template operator()<3, 10>();
  if (lanes.per_word == 2) return use.template operator()<2, 16>();
  use.template operator()<1, 32>();
}

void check_words(std::size_t words, const Lanes& lanes, std::size_t n) {
  if (words != word_count(lanes, n))
    fail(ErrorKind::invalid_argument, "words: {} given, {} needed for {} entries", words,
         word_count(lanes, n), n);
}

}  // namespace

Lanes lanes_for(std::uint32_t top, std::uint32_t ranks) {
  const std::uint64_t sum = std::uint64_t{top} * ranks;
  if (ranks < 1 || sum > kMostSum)
    fail(ErrorKind::limit, "ranks: {} given, 1 to {} are allowed for entries up to {}", ranks,
         kMostSum / std::max(top, 1u), top);
  for (const Layout& layout : kLayouts) {
    const std::uint64_t most_word = top * ones(layout);
    const std::uint64_t bias = most_word / 2;
    if (sum >> layout.bits != 0 || (most_word - bias) * ranks > kMostWord) continue;
    return {layout.per_word,
            layout.bits,
            top,
            ranks,
            static_cast<std::int32_t>(bias),
            static_cast<std::uint32_t>(most_word - bias)};
  }
  fail(ErrorKind::limit, "ranks: {} given, too many for entries up to {}", ranks, top);
}

void pack_entries(std::span<const std::uint8_t> entries, const Lanes& lanes,
                  std::span<std::int32_t> words) {
  check_words(words.size(), lanes, entries.size());
  const std::uint32_t most = largest_of(entries.data(), entries.size());
  if (most > lanes.top)
    fail(ErrorKind::invalid_argument, "entries: {} given, at most {} allowed", most, lanes.top);
  const std::uint32_t bias = static_cast<std::uint32_t>(lanes.bias);
  const std::size_t whole = entries.size() / lanes.per_word;
  std::uint8_t last[4] = {};
  std::copy(entries.begin() + static_cast<std::ptrdiff_t>(whole * lanes.per_word), entries.end(),
            last);
  with_layout(lanes, [&]<unsigned kPerWord, unsigned kBits>() {
    simd::dispatch([&] { pack_words<kPerWord, kBits>(entries.data(), whole, bias, words.data()); });
    if (whole < words.size())
      simd::dispatch([&] { pack_words<kPerWord, kBits>(last, 1, bias, &words[whole]); });
  });
}

void unpack_sums(std::span<const std::int32_t> words, const Lanes& lanes,
                 std::span<std::uint32_t> sums) {
  check_words(words.size(), lanes, sums.size());
  const std::uint32_t bias = static_cast<std::uint32_t>(lanes.bias) * lanes.ranks;
  const std::size_t whole = sums.size() / lanes.per_word;
  std::uint32_t last[4] = {};
  with_layout(lanes, [&]<unsigned kPerWord, unsigned kBits>() {
    simd::dispatch([&] { unpack_words<kPerWord, kBits>(words.data(), whole, bias, sums.data()); });
    if (whole < words.size())
      simd::dispatch([&] { unpack_words<kPerWord, kBits>(&words[whole], 1, bias, last); });
  });
  const std::size_t used = sums.size() - whole * lanes.per_word;
  std::copy_n(last, used, sums.data() + whole * lanes.per_word);
  const std::uint32_t most = largest_of(sums.data(), sums.size());
  if (most > lanes.top * lanes.ranks)
    fail(ErrorKind::corrupt, "sums: {} found, at most {} allowed for {} ranks", most,
         lanes.top * lanes.ranks, lanes.ranks);
  if (largest_of(last + used, std::size(last) - used) != 0)
    fail(ErrorKind::corrupt, "words: a lane after the last of {} sums is not zero", sums.size());
}

}  // namespace gradwire::lossy
