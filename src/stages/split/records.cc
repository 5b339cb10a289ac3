#include "stages/split/records.h"

#include <algorithm>

#include "base/simd/simd.h"
#include "stages/split/eight_fields.h"

namespace gradwire::split {
namespace {

constexpr std::size_t kRun = 8 * kMostGroups;  ///< fields that pass through a buffer at a time

/// Bits from `shift` on; compilers would shift bytes as if they were 32 bits wide.
template <typename Word>
std::uint8_t byte_of(Word record, unsigned shift) noexcept {
  if constexpr (sizeof(Word) == 1) return record;
  return static_cast<std::uint8_t>(record >> shift);
}

/// `dst` may be where bytes begin that are packed.
template <typename Fields, typename Word>
void pack_remainder(const Word* records, std::size_t n, unsigned shift, unsigned bits,
                    std::uint8_t* dst) noexcept {
  const Fields fields(bits);
  const auto field = static_cast<std::uint8_t>((1u << bits) - 1);
  std::uint8_t bytes[kRun];
  for (std::size_t first = 0; first < n; first += kRun) {
    const std::size_t count = n - first < kRun ? n - first : kRun;
    if constexpr (sizeof(Word) == 1) {
      if (count == kRun) {
        fields.pack(records + first, kMostGroups, dst);
        dst += kMostGroups * bits;
        continue;
      }
    }
    for (std::size_t i = 0; i < count; ++i)
      bytes[i] = static_cast<std::uint8_t>(byte_of(records[first + i], shift) & field);
    for (std::size_t i = count; i % 8 != 0; ++i) bytes[i] = 0;
    // A last group of fewer fields leaves zero bits behind it; the room allows for whole groups.
    const std::size_t groups = (count + 7) / 8;
    fields.pack(bytes, groups, dst);
    dst += groups * bits;
  }
}

template <typename Fields, typename Word>
void unpack_remainder(const std::uint8_t* src, std::size_t n, unsigned shift, unsigned bits,
                      Word* records) noexcept {
  const Fields fields(bits);
  std::uint8_t bytes[kRun];
  for (std::size_t first = 0; first < n; first += kRun, src += kRun / 8 * bits) {
    const std::size_t count = n - first < kRun ? n - first : kRun;
    Word* const out = records + first;
    if constexpr (sizeof(Word) == 1) {
      if (count == kRun) {
        fields.unpack(src, kMostGroups, out);
        continue;
      }
    }
    fields.unpack(src, (count + 7) / 8, bytes);
    if (shift == 0) {
      for (std::size_t i = 0; i < count; ++i) out[i] = bytes[i];
    } else {
      for (std::size_t i = 0; i < count; ++i)
        out[i] =
            static_cast<Word>(out[i] | static_cast<Word>(static_cast<Word>(bytes[i]) << shift));
    }
  }
}

template <typename Word>
void pack_plane(const Word* __restrict records, std::size_t n, unsigned shift,
                std::uint8_t* __restrict dst) noexcept {
  for (std::size_t i = 0; i < n; ++i) dst[i] = byte_of(records[i], shift);
}

/// The lowest plane is written, others are added.
template <typename Word>
void unpack_plane(const std::uint8_t* __restrict src, std::size_t n, unsigned shift,
                  Word* __restrict records) noexcept {
  if (shift == 0) return void(std::copy_n(src, n, records));
  for (std::size_t i = 0; i < n; ++i)
    records[i] = static_cast<Word>(records[i] | static_cast<Word>(src[i]) << shift);
}

}  // namespace

template <typename Word>
void pack_records(const Word* records, std::size_t n, unsigned q, std::uint8_t* dst) noexcept {
  unsigned shift = 0;
  for (; shift + 8 <= q; shift += 8, dst += n)
    simd::dispatch([&] { pack_plane(records, n, shift, dst); });
  if (q % 8 == 0) return;
  with_eight_fields([&]<typename Fields>(Fields*) {
    simd::dispatch([&] { pack_remainder<Fields>(records, n, shift, q % 8, dst); });
  });
}

template <typename Word>
void unpack_records(const std::uint8_t* src, std::size_t n, unsigned q, Word* records) noexcept {
  if (q == 0) std::fill_n(records, n, Word{0});
  unsigned shift = 0;
  for (; shift + 8 <= q; shift += 8, src += n)
    simd::dispatch([&] { unpack_plane(src, n, shift, records); });
  if (q % 8 == 0) return;
  with_eight_fields([&]<typename Fields>(Fields*) {
    simd::dispatch([&] { unpack_remainder<Fields>(src, n, shift, q % 8, records); });
  });
}

#define GRADWIRE_RECORDS(Word)                                                                  \
  template void pack_records<Word>(const Word*, std::size_t, unsigned, std::uint8_t*) noexcept; \
  template void unpack_records<Word>(const std::uint8_t*, std::size_t, unsigned, Word*) noexcept;

GRADWIRE_RECORDS(std::uint8_t)
GRADWIRE_RECORDS(std::uint16_t)
GRADWIRE_RECORDS(std::uint32_t)
GRADWIRE_RECORDS(std::uint64_t)
#undef GRADWIRE_RECORDS

}  // namespace gradwire::split
