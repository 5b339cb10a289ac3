#include "stages/delta/flags.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "stages/delta/runs.h"

// With b low bits, the code has two kinds of token. A one stands for 2^b common flags. A zero and
// the number d stand for d common flags and a rare one. Below, rare flags are the set bits.

namespace gradwire::delta {
namespace {

/// With more low bits, rare flags are so far apart that taking them one by one is faster.
constexpr unsigned kMaxTabledBits = 3;
constexpr unsigned kPlainFlags = 56;  ///< that are copied at once

/// The tokens that a byte of flags completes.
struct FlagTokens {
  std::uint32_t bits = 0, length = 0;
};

/// [pending << 8U | byte], where `pending` common flags before the byte have no token yet.
template <unsigned kLowBits>
constexpr auto kTokensOfFlags = [] {
  std::array<FlagTokens, 256U << kLowBits> table{};
  for (unsigned index = 0; index < table.size(); ++index) {
    unsigned bits = 0;
    unsigned length = 0;
    unsigned pending = index >> 8U;
    for (unsigned i = 0; i < 8; ++i) {
      if ((index >> i & 1U) != 0) {
        bits |= pending << (length + 1);
        length += 1 + kLowBits;
        pending = 0;
      } else if (++pending == 1U << kLowBits) {
        bits |= 1U << length++;
        pending = 0;
      }
    }
    table[index] = {.bits = bits, .length = length};
  }
  return table;
}();

/// Writes the tokens of whole 16-bit groups, and returns how many flags those stand for.
template <unsigned kLowBits>
std::uint32_t write_by_table(const Bitmap& flags, unsigned inversion, BitWriter& to) noexcept {
  BitWriter out = to;
  const auto* const bytes = reinterpret_cast<const std::uint8_t*>(flags.words().data());
  const std::size_t whole = flags.size() / 16 * 2;
  unsigned pending = 0;
  const auto tokens_of = [&](unsigned byte) {
    const FlagTokens tokens = kTokensOfFlags<kLowBits>[pending << 8U | byte];
    // Not taking this from the table lets the next look-up start before this one has ended.
    const unsigned kept = pending & -static_cast<unsigned>(byte == 0);
    pending = (static_cast<unsigned>(std::countl_zero(byte)) + kept) % (1U << kLowBits);
    return tokens;
  };
  for (std::size_t i = 0; i < whole; i += 2) {
    const FlagTokens first = tokens_of(bytes[i] ^ inversion);
    const FlagTokens second = tokens_of(bytes[i + 1] ^ inversion);
    if constexpr (kLowBits < 3) {
      out.put(first.bits | std::uint64_t{second.bits} << first.length,
              first.length + second.length);
    } else {
      out.put(first.bits, first.length);
      out.put(second.bits, second.length);
    }
  }
  to = out;
  return static_cast<std::uint32_t>(8 * whole) - pending;
}

/// Without low bits, each flag is its own token: a one if it is common.
void write_plain(const Bitmap& flags, std::uint64_t inversion, BitWriter& to) noexcept {
  BitWriter out = to;
  std::size_t left = flags.size();
  for (const std::uint64_t word : flags.words()) {
    for (const unsigned half : {0U, 32U}) {
      const auto n = static_cast<unsigned>(std::min<std::size_t>(left, 32));
      out.put(~(word ^ inversion) >> half & ((std::uint64_t{1} << n) - 1), n);
      left -= n;
    }
  }
  to = out;
}

/// Lists the rare flags from `first` on, counted from there, and returns how many there are.
std::size_t list_rare(const Bitmap& flags, std::uint64_t inversion, std::uint32_t first,
                      std::uint16_t* places) noexcept {
  std::size_t count = 0;
  std::uint64_t wanted = ~std::uint64_t{0} << first % 64;
  for (std::size_t w = first / 64; w < flags.words().size(); ++w, wanted = ~std::uint64_t{0}) {
    if (w + 1 == flags.words().size()) wanted &= (std::uint64_t{1} << flags.size() % 64) - 1;
    for (std::uint64_t rare = (flags.words()[w] ^ inversion) & wanted; rare != 0; rare &= rare - 1)
      places[count++] = static_cast<std::uint16_t>(64 * w + std::countr_zero(rare) - first);
  }
  return count;
}

constexpr unsigned kIndexBits = 10;
constexpr unsigned kMaxFlagsPerEntry = 48;

/// For the whole tokens at the start of an index: their length in the lowest byte, the number of
/// their flags in the next, and then those flags.
template <unsigned kLowBits>
constexpr auto kFlagsOfTokens = [] {
  std::array<std::uint64_t, 1U << kIndexBits> table{};
  for (unsigned index = 0; index < table.size(); ++index) {
    std::uint64_t flags = 0;
    unsigned length = 0;
    unsigned count = 0;
    while (count + (1U << kLowBits) <= kMaxFlagsPerEntry) {
      const bool is_one = (index >> length & 1U) != 0;
      if (length + (is_one ? 1 : 1 + kLowBits) > kIndexBits) break;
      count += is_one ? 1U << kLowBits : (index >> (length + 1)) % (1U << kLowBits) + 1;
      if (!is_one) flags |= std::uint64_t{1} << (count - 1);
      length += is_one ? 1 : 1 + kLowBits;
    }
    table[index] = flags << 16U | count << 8U | length;
  }
  return table;
}();

/// Returns how many of `count` flags it has read. It stops a few tokens before their end.
template <unsigned kLowBits>
std::uint32_t read_by_table(BitReader& from, std::uint32_t count, std::uint8_t* flags) noexcept {
  constexpr unsigned kPerWindow = kWindowBits / kIndexBits;
  BitReader in = from;
  BitWriter out(flags);
  std::uint32_t left = count;
  const auto take = [&](std::uint64_t entry) {
    out.put(entry >> 16U, entry >> 8U & 255U);
    left -= static_cast<std::uint32_t>(entry >> 8U & 255U);
    in.skip(entry & 255U);
  };
  while (left >= kPerWindow * kMaxFlagsPerEntry && in.has_window()) {
    std::uint64_t window = in.window();
    GRADWIRE_UNROLL
    for (unsigned k = 0; k < kPerWindow; ++k) {
      const std::uint64_t entry = kFlagsOfTokens<kLowBits>[window % (1U << kIndexBits)];
      window >>= entry & 63U;
      take(entry);
    }
  }
  while (true) {
    const std::uint64_t entry = kFlagsOfTokens<kLowBits>[in.peek(kIndexBits)];
    if ((entry >> 8U & 255U) > left) break;
    take(entry);
  }
  out.finish();
  from = in;
  return count - left;
}

void read_plain(BitReader& from, std::uint32_t count, std::uint8_t* flags) noexcept {
  BitReader in = from;
  for (std::uint32_t at = 0; at < count; at += kPlainFlags) {
    const unsigned n = std::min(count - at, kPlainFlags);
    store(flags + at / 8, in.get(n) ^ ((std::uint64_t{1} << n) - 1));
  }
  from = in;
}

}  // namespace

void FlagCoder::reserve(std::size_t count) {
  if (places_.size() >= count + kRunSlack) return;
  places_.resize(count + kRunSlack);
  decoded_.resize(count / 8 + 2 * sizeof(std::uint64_t));
}

void FlagCoder::write(const Bitmap& flags, const RunCode& code, BitWriter& out) {
  const std::uint64_t inversion = code.rare ? 0 : ~std::uint64_t{0};
  if (code.low_bits == 0) {
    simd::dispatch([&] { write_plain(flags, inversion, out); });
    return;
  }
  reserve(flags.size());
  std::uint32_t done = 0;
  const std::size_t listed = simd::dispatch([&] {
    static_assert(kMaxTabledBits == 3);
    if (code.low_bits == 1) done = write_by_table<1>(flags, inversion & 255U, out);
    if (code.low_bits == 2) done = write_by_table<2>(flags, inversion & 255U, out);
    if (code.low_bits == 3) done = write_by_table<3>(flags, inversion & 255U, out);
    return list_rare(flags, inversion, done, places_.data());
  });
  write_runs({places_.data(), listed}, static_cast<std::uint32_t>(flags.size()) - done,
             {.low_bits = code.low_bits, .rare = true}, out);
}

bool FlagCoder::read(BitReader& in, std::uint32_t count, const RunCode& code, Bitmap& flags) {
  reserve(count);
  std::uint8_t* const decoded = decoded_.data();
  const std::uint32_t done = simd::dispatch([&] {
    if (code.low_bits == 1) return read_by_table<1>(in, count, decoded);
    if (code.low_bits == 2) return read_by_table<2>(in, count, decoded);
    if (code.low_bits == 3) return read_by_table<3>(in, count, decoded);
    if (code.low_bits > kMaxTabledBits) return 0U;
    read_plain(in, count, decoded);
    return count;
  });
  std::optional<std::uint32_t> listed = 0;
  if (done < count)
    listed = read_runs(in, count - done, {.low_bits = code.low_bits, .rare = true}, places_.data());
  if (!listed || in.overrun()) return false;
  flags.assign(count, [&](std::span<std::uint64_t> words) {
    std::memcpy(words.data(), decoded, (done + 7) / 8);
    for (const std::uint32_t place : std::span(places_).first(*listed))
      words[(done + place) / 64] |= std::uint64_t{1} << (done + place) % 64;
  });
  if (!code.rare) flags.invert();
  return true;
}

}  // namespace gradwire::delta
