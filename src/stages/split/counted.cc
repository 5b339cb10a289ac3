// Unpacks records by their count of significant bits, one by one and in groups.
#include "base/simd/simd.h"
#include "stages/split/counted_groups.h"
#include "stages/split/records.h"

namespace gradwire::split {
namespace {

/// The record that begins a window; moves behind it.
template <bool kSigned, typename Word>
Word put_together(const CountCode::Entry& entry, std::uint64_t& window) noexcept {
  const std::uint64_t sign = window & 1;
  window >>= kSigned;
  const std::uint64_t open = window & ((std::uint64_t{1} << entry.bits) - 1);
  const std::uint64_t g = open << entry.shift | entry.implied;
  window >>= entry.bits;
  return static_cast<Word>(kSigned ? g << 1 | sign : g);
}

template <bool kSigned, typename Word>
bool get_counts(SlackBitReader& from, const std::uint8_t* counts, std::size_t n,
                const CountCode& code, Word* records) noexcept {
  constexpr std::size_t kTogether = sizeof(Word) <= 4 ? 2 : 1;  // in a window: 48 or 53 bits
  SlackBitReader in = from;
  bool sound = true;
  std::size_t i = 0;
  const auto take = [&](std::size_t some) {
    std::uint64_t window = in.window();
    unsigned bits = 0;
    for (std::size_t k = 0; k < some; ++k, ++i) {
      const CountCode::Entry& entry = code[counts[i]];
      records[i] = put_together<kSigned, Word>(entry, window);
      bits += entry.bits + kSigned;
      sound &= entry.sound;
    }
    in.skip(bits);
  };
  while (i + kTogether <= n) take(kTogether);
  while (i < n) take(1);
  from = in;
  return sound;
}

/// Without records of f64, of which a group does not fit a vector.
template <typename Word>
inline constexpr bool kGrouped =
#ifdef GRADWIRE_HAS_AVX2
    sizeof(Word) <= 4;
#else
    false;
#endif

}  // namespace

template <typename Word>
bool unpack_counted(SlackBitReader& in, const std::uint8_t* counts, std::size_t n, CountShape shape,
                    bool has_sign, Word* records) noexcept {
  const CountCode code(shape);
  bool sound = true;
  std::size_t done = 0;
  if constexpr (kGrouped<Word>) done = unpack_groups(in, counts, n, code, has_sign, records, sound);
  records += done;
  counts += done;
  n -= done;
  return sound & simd::dispatch([&] {
           return has_sign ? get_counts<true>(in, counts, n, code, records)
                           : get_counts<false>(in, counts, n, code, records);
         });
}

#define GRADWIRE_COUNTED(Word)                                                          \
  template bool unpack_counted<Word>(SlackBitReader&, const std::uint8_t*, std::size_t, \
                                     CountShape, bool, Word*) noexcept;

GRADWIRE_COUNTED(std::uint8_t)
GRADWIRE_COUNTED(std::uint16_t)
GRADWIRE_COUNTED(std::uint32_t)
GRADWIRE_COUNTED(std::uint64_t)
#undef GRADWIRE_COUNTED

}  // namespace gradwire::split
