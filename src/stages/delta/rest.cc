#include "stages/delta/rest.h"

#include <algorithm>
#include <array>

#include "base/simd/simd.h"

namespace gradwire::delta {
namespace {

constexpr std::size_t kRestBatch = 64;
constexpr unsigned kMaxPutBits = 56;
constexpr std::uint32_t kLongCode = 64;  ///< stands for the length of a code that is not short

/// Short codes, joined in pairs. These loops are vectorized.
struct CodePairs {
  std::array<std::uint64_t, kRestBatch / 2> bits, lengths;

  template <typename Word>
  void make(const Word* sizes, Word least, unsigned low_bits) noexcept {
    const std::uint32_t most_ones = std::min(kMostOnes - 1, 30 - low_bits);
    const std::uint32_t low_mask = (1U << low_bits) - 1;
    std::array<std::uint32_t, kRestBatch> codes, code_lengths;
    for (std::size_t i = 0; i < kRestBatch; ++i) {
      const auto rest = static_cast<std::uint32_t>(sizes[i] - least);
      const std::uint32_t ones = std::min(rest >> low_bits, most_ones + 1);
      codes[i] = ((2 * (rest & low_mask) + 1) << ones) - 1;
      code_lengths[i] = ones > most_ones ? kLongCode : ones + 1 + low_bits;
    }
    for (std::size_t i = 0; i < kRestBatch / 2; ++i) {
      const auto two = load<std::uint64_t>(reinterpret_cast<const std::uint8_t*>(&codes[2 * i]));
      const auto both =
          load<std::uint64_t>(reinterpret_cast<const std::uint8_t*>(&code_lengths[2 * i]));
      bits[i] = (two & UINT32_MAX) | two >> 32 << (both & 63);
      lengths[i] = (both & UINT32_MAX) + (both >> 32);
    }
  }
};

template <typename Word>
void write_all_rests(std::span<const Word> sizes, Word least, unsigned low_bits,
                     BitWriter& to) noexcept {
  BitWriter out = to;
  const auto write_one = [&](Word size) {
    write_rest(static_cast<Word>(size - least), low_bits, 8 * sizeof(Word), out);
  };
  if (sizeof(Word) <= 4 && low_bits < kMaxPutBits / 2) {
    CodePairs pairs;
    const auto write_pair = [&](std::size_t i) {
      if (pairs.lengths[i] <= kMaxPutBits)
        return out.put(pairs.bits[i], static_cast<unsigned>(pairs.lengths[i]));
      write_one(sizes[2 * i]);
      write_one(sizes[2 * i + 1]);
    };
    for (; sizes.size() >= kRestBatch; sizes = sizes.subspan(kRestBatch)) {
      pairs.make(sizes.data(), least, low_bits);
      for (std::size_t i = 0; i < kRestBatch / 2; i += 2) {
        const std::uint64_t length = pairs.lengths[i] + pairs.lengths[i + 1];
        if (length <= kMaxPutBits && low_bits <= kGroupedLowBits) {
          out.put(pairs.bits[i] | pairs.bits[i + 1] << pairs.lengths[i],
                  static_cast<unsigned>(length));
        } else {
          write_pair(i);
          write_pair(i + 1);
        }
      }
    }
  }
  for (const Word size : sizes) write_one(size);
  to = out;
}

/// Reads kGroup codes from one window, as long as they fit in it and are short.
template <unsigned kGroup, typename Word>
std::size_t read_rest_groups(BitReader& in, unsigned low_bits, Word least, std::span<Word> sizes,
                             std::uint64_t& any) noexcept {
  const std::uint64_t low_mask = (std::uint64_t{1} << low_bits) - 1;
  const unsigned tail = 1 + low_bits;
  std::size_t k = 0;
  for (; k + kGroup <= sizes.size() && in.has_window(); k += kGroup) {
    auto inverted = static_cast<std::int64_t>(~in.window());
    unsigned all_ones = 0;
    std::uint64_t seen = 0;
    GRADWIRE_UNROLL
    for (unsigned i = 0; i < kGroup; ++i) {
      const auto ones =
          static_cast<unsigned>(__builtin_ctzll(static_cast<std::uint64_t>(inverted)));
      const auto low = static_cast<std::uint64_t>(~(inverted >> 1 >> ones)) & low_mask;
      const std::uint64_t rest = std::uint64_t{ones} << low_bits | low;
      inverted = inverted >> tail >> ones;  // The first shift does not wait for `ones`.
      sizes[k + i] = static_cast<Word>(least + rest);
      seen |= rest;
      all_ones += ones;
    }
    if (all_ones + kGroup * tail > kWindowBits || all_ones >= kMostOnes) break;
    any |= seen;
    in.skip(all_ones + kGroup * tail);
  }
  return k;
}

template <unsigned kGroup, typename Word>
std::uint64_t read_all_rests(BitReader& from, unsigned low_bits, Word least,
                             std::span<Word> sizes) noexcept {
  BitReader in = from;
  std::uint64_t any = 0;
  while (!sizes.empty()) {
    sizes = sizes.subspan(read_rest_groups<kGroup>(in, low_bits, least, sizes, any));
    for (unsigned i = 0; i < kGroup && !sizes.empty(); ++i, sizes = sizes.subspan(1)) {
      const std::uint64_t rest = read_rest(in, low_bits, 8 * sizeof(Word));
      sizes[0] = static_cast<Word>(least + rest);
      any |= rest;
    }
  }
  from = in;
  return any;
}

}  // namespace

template <typename Word>
void write_rests(std::span<const Word> sizes, Word least, unsigned low_bits,
                 BitWriter& out) noexcept {
  simd::dispatch([&] { write_all_rests(sizes, least, low_bits, out); });
}

template <typename Word>
std::uint64_t read_rests(BitReader& in, unsigned low_bits, Word least,
                         std::span<Word> sizes) noexcept {
  return simd::dispatch([&] {
    if (low_bits <= 4) return read_all_rests<6>(in, low_bits, least, sizes);
    if (low_bits <= kGroupedLowBits) return read_all_rests<4>(in, low_bits, least, sizes);
    return read_all_rests<2>(in, low_bits, least, sizes);
  });
}

template void write_rests(std::span<const std::uint8_t>, std::uint8_t, unsigned, BitWriter&);
template void write_rests(std::span<const std::uint16_t>, std::uint16_t, unsigned, BitWriter&);
template void write_rests(std::span<const std::uint32_t>, std::uint32_t, unsigned, BitWriter&);
template void write_rests(std::span<const std::uint64_t>, std::uint64_t, unsigned, BitWriter&);
template std::uint64_t read_rests(BitReader&, unsigned, std::uint8_t, std::span<std::uint8_t>);
template std::uint64_t read_rests(BitReader&, unsigned, std::uint16_t, std::span<std::uint16_t>);
template std::uint64_t read_rests(BitReader&, unsigned, std::uint32_t, std::span<std::uint32_t>);
template std::uint64_t read_rests(BitReader&, unsigned, std::uint64_t, std::span<std::uint64_t>);

}  // namespace gradwire::delta
