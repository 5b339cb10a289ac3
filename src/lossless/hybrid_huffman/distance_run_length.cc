#include "lossless/hybrid_huffman/distance_run_length.h"

#include <algorithm>
#include <functional>

#include "base/simd/compact.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "stages/entropy/integer_array.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

template <typename Word>
constexpr Word kNegativeZero = Word{1} << (8 * sizeof(Word) - 1);

struct ZerosFound {
  bool positive = false, negative = false;
};

/// This is the first pass over a chunk, so it also fetches it from memory.
template <typename Word>
ZerosFound look_for_zeros(std::span<const Word> words) noexcept {
  constexpr std::size_t kStep = 1024 / sizeof(Word);
  constexpr std::size_t kBytesAhead = 8192;
  // Only +0.0 is 0 as an unsigned integer, and only -0.0 is the lowest signed one.
  using Signed = std::make_signed_t<Word>;
  Word least = kNegativeZero<Word>;
  Signed least_signed = 0;
  for (std::size_t first = 0; first < words.size(); first += kStep) {
    fetch_ahead(&words[first], kStep * sizeof(Word), kBytesAhead);
    for (const Word word : words.subspan(first, std::min(kStep, words.size() - first))) {
      least = std::min(least, word);
      least_signed = std::min(least_signed, static_cast<Signed>(word));
    }
  }
  return {
      .positive = least == 0,
      .negative = static_cast<Word>(least_signed) == kNegativeZero<Word>,
  };
}

template <typename Word>
Word* words_in(Buffer& buffer, std::size_t n) {
  const std::size_t bytes = (n + kCompactRoom) * sizeof(Word);
  if (buffer.size() < bytes) buffer = Buffer(bytes);
  return reinterpret_cast<Word*>(buffer.data());
}

template <typename Word>
bool is_aligned(const std::uint8_t* bytes) noexcept {
  return reinterpret_cast<std::uintptr_t>(bytes) % alignof(Word) == 0;
}

}  // namespace

template <typename Word>
ByteSpan ZeroLocations::remove_words(ByteSpan values) {
  const std::size_t n = values.size() / sizeof(Word);
  const void* aligned = values.data();
  if (!is_aligned<Word>(values.data()))
    aligned = std::memcpy(words_in<Word>(aligned_values_, n), values.data(), values.size());
  const std::span words(static_cast<const Word*>(aligned), n);

  const ZerosFound found = simd::dispatch([words] { return look_for_zeros(words); });
  has_signs_ = found.negative;
  if (!found.positive && !found.negative) return values;

  zeros_.mark_unequal(words, Word{0});
  zeros_.invert();
  if (has_signs_) {
    negative_zeros_.mark_unequal(words, kNegativeZero<Word>);
    negative_zeros_.invert();
    zeros_.include(negative_zeros_);
    compact(negative_zeros_, zeros_, signs_);
  }
  nonzero_ = zeros_;
  nonzero_.invert();
  compact(words.data(), nonzero_, words_in<Word>(nonzero_values_, nonzero_.count()));
  return {nonzero_values_.data(), nonzero_.count() * sizeof(Word)};
}

ByteSpan ZeroLocations::remove(ByteSpan values, std::size_t width) {
  return width == 2 ? remove_words<std::uint16_t>(values) : remove_words<std::uint32_t>(values);
}

void ZeroLocations::write_locations(Zeros form, ByteWriter& out) const {
  if (form == Zeros::runs) {
    entropy::write_flags_as_runs(zeros_, out);
  } else if (form == Zeros::bitmap) {
    entropy::write_flags_as_bitmap(zeros_, out);
  } else {
    entropy::write_shortest_flags(zeros_, out);
  }
}

void ZeroLocations::write_signs(ByteWriter& out) const {
  if (has_signs_) entropy::write_flags(signs_, out);
}

std::span<std::uint8_t> ZeroLocations::read_locations(ByteReader& in, std::size_t n,
                                                      std::size_t width) {
  entropy::read_flags(in, n, zeros_, "zeros");
  nonzero_ = zeros_;
  nonzero_.invert();
  const std::size_t bytes = nonzero_.count() * width;
  words_in<std::uint32_t>(nonzero_values_, (bytes + 3) / 4);
  return {nonzero_values_.data(), bytes};
}

void ZeroLocations::read_signs(ByteReader& in) {
  has_signs_ = in.left() > 0;
  if (has_signs_) entropy::read_flags(in, zeros_.count(), signs_, "signs of zeros");
}

template <typename Word>
void ZeroLocations::restore_words(std::span<std::uint8_t> values) {
  const std::size_t n = nonzero_.size();
  const bool is_in_place = is_aligned<Word>(values.data());
  Word* const words =
      is_in_place ? reinterpret_cast<Word*>(values.data()) : words_in<Word>(aligned_values_, n);
  spread(reinterpret_cast<const Word*>(nonzero_values_.data()), nonzero_, Word{0}, words);
  if (has_signs_) {
    spread(signs_, zeros_, negative_zeros_);
    // The nonzero values are in their places, so their memory can hold a byte for each sign.
    auto* const is_negative = words_in<std::uint8_t>(nonzero_values_, n);
    negative_zeros_.unpack(is_negative);
    simd::dispatch([=] {
      for (std::size_t i = 0; i < n; ++i)
        words[i] |= static_cast<Word>(is_negative[i] * kNegativeZero<Word>);
    });
  }
  if (!is_in_place) std::memcpy(values.data(), words, values.size());
}

void ZeroLocations::restore(std::span<std::uint8_t> values, std::size_t width) {
  width == 2 ? restore_words<std::uint16_t>(values) : restore_words<std::uint32_t>(values);
}

}  // namespace gradwire::lossless::hybrid_huffman
