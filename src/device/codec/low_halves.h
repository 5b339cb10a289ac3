// Low halves without the bits at their ends that are zero in all of eight values. Autocast leaves
// all 16 bits of an f32 zero, and a sum of such gradients fills only the first few.
#pragma once

#include "device/codec/values.h"

namespace gradwire::device {

/// The 8 times `width` bits that remain of eight low halves.
struct PackedLows {
  u64 words[2];
};

GRADWIRE_DEVICE u32 width_code_of(const Quad& lows) {
  const u32 two = all_bits(lows);
  const u32 bits = two | two >> 16U | 0x10000U;
  return smaller(17 - simt::bit_width(bits & (0 - bits)), 15U);
}

GRADWIRE_DEVICE PackedLows pack_lows(const Quad& lows, u32 width) {
  u64 fours[2] = {};
  GRADWIRE_DEVICE_UNROLL()
  for (u32 i = 0; i < 4; ++i) {
    const u32 two = lows.words[i] >> (16 - width);
    fours[i / 2] |= u64{(two & 0xffffU) | two >> 16U << width} << (i % 2 * 2 * width);
  }
  if (width == 16) return {{fours[0], fours[1]}};
  return {{fours[0] | fours[1] << (4 * width), fours[1] >> 1U >> (63 - 4 * width)}};
}

/// Any bits may follow those of the eight.
GRADWIRE_DEVICE Quad unpack_lows(const PackedLows& packed, u32 width) {
  u64 fours[2] = {packed.words[0], packed.words[1]};
  if (width < 16) fours[1] = fours[0] >> (4 * width) | fours[1] << 1U << (63 - 4 * width);
  Quad lows{};
  GRADWIRE_DEVICE_UNROLL()
  for (u32 i = 0; i < 4; ++i) {
    const auto two = static_cast<u32>(fours[i / 2] >> (i % 2 * 2 * width));
    lows.words[i] = simt::pick_bytes(two << (16 - width), two >> width << (16 - width), 0x5410);
  }
  return lows;
}

/// The codes of a group's widths, as four planes with a bit for each lane. Counting their bits
/// gives each lane its place without a scan.
struct alignas(8) GroupWidths {
  u32 planes[4];

  GRADWIRE_DEVICE static GroupWidths gather(u32 code) {
    GroupWidths widths{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) widths.planes[i] = simt::ballot((code >> i & 1U) != 0);
    return widths;
  }

  /// The bytes of the lanes in a mask.
  GRADWIRE_DEVICE u32 bytes_of(u32 lanes) const {
    u32 bytes = simt::count_ones(planes[0] & planes[1] & planes[2] & planes[3] & lanes);
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) bytes += simt::count_ones(planes[i] & lanes) << i;
    return bytes;
  }

  GRADWIRE_DEVICE u32 own_width() const {
    u32 code = 0;
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) code |= (planes[i] >> simt::lane() & 1U) << i;
    return width_of(code);
  }

  GRADWIRE_DEVICE u32 bytes_below() const { return bytes_of((1U << simt::lane()) - 1); }
};

}  // namespace gradwire::device
