// The three dtypes, and how a lane loads and stores eight of their values.
//
// The codec sees each value as a high half with the fields of a bf16, and a low half with the rest
// of its fraction, from the top bit down.
#pragma once

#include "device/codec/format.h"

namespace gradwire::device {

struct Halves {
  Quad high;
  Quad low;
};

struct Floats {
  Quad quads[2];

  GRADWIRE_DEVICE float get(u32 i) const { return simt::as_float(quads[i / 4].words[i % 4]); }
  GRADWIRE_DEVICE void set(u32 i, float value) { quads[i / 4].words[i % 4] = simt::as_bits(value); }
};

GRADWIRE_DEVICE u32 half_of(const Quad& halves, u32 i) {
  return halves.words[i / 2] >> (i % 2 * 16) & 0xffffU;
}

GRADWIRE_DEVICE u32 all_bits(const Quad& quad) {
  return quad.words[0] | quad.words[1] | quad.words[2] | quad.words[3];
}

/// What the two types of 16 bits share.
struct NarrowType {
  using Word = u16;
  using Eight = Quad;

  GRADWIRE_DEVICE static Word get(const Eight& eight, u32 i) {
    return static_cast<Word>(half_of(eight, i));
  }
  GRADWIRE_DEVICE static void merge(Eight& eight, u32 i, Word word) {
    eight.words[i / 2] |= u32{word} << (i % 2 * 16);
  }
};

struct Bf16Type : NarrowType {
  static constexpr u32 kLowBits = 0;

  GRADWIRE_DEVICE static Halves split(const Eight& eight) { return {.high = eight, .low = {}}; }
  GRADWIRE_DEVICE static Eight join(const Halves& halves) { return halves.high; }

  GRADWIRE_DEVICE static Floats widen(const Eight& eight) {
    Floats floats{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) floats.set(i, simt::as_float(half_of(eight, i) << 16U));
    return floats;
  }
  GRADWIRE_DEVICE static Eight round(const Floats& floats) {
    Eight eight{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i)
      eight.words[i] = simt::to_bf16_pair(floats.get(2 * i), floats.get(2 * i + 1));
    return eight;
  }
};

struct F16Type : NarrowType {
  static constexpr u32 kLowBits = 3;

  GRADWIRE_DEVICE static Halves split(const Eight& eight) {
    Halves halves{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) {
      halves.high.words[i] = (eight.words[i] & 0x80008000) | (eight.words[i] >> 3U & 0x0fff0fffU);
      halves.low.words[i] = eight.words[i] << 13U & 0xe000e000;
    }
    return halves;
  }
  GRADWIRE_DEVICE static Eight join(const Halves& halves) {
    Eight eight{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) {
      const u32 high = halves.high.words[i];
      eight.words[i] = (high & 0x80008000) | (high << 3U & 0x7ff87ff8U) |
                       (halves.low.words[i] >> 13U & 0x00070007U);
    }
    return eight;
  }

  GRADWIRE_DEVICE static Floats widen(const Eight& eight) {
    Floats floats{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) floats.set(i, simt::from_f16(get(eight, i)));
    return floats;
  }
  GRADWIRE_DEVICE static Eight round(const Floats& floats) {
    Eight eight{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i)
      eight.words[i] = simt::to_f16_pair(floats.get(2 * i), floats.get(2 * i + 1));
    return eight;
  }
};

struct F32Type {
  using Word = u32;
  using Eight = Floats;
  static constexpr u32 kLowBits = 16;

  GRADWIRE_DEVICE static Word get(const Eight& eight, u32 i) {
    return eight.quads[i / 4].words[i % 4];
  }
  GRADWIRE_DEVICE static void merge(Eight& eight, u32 i, Word word) {
    eight.quads[i / 4].words[i % 4] |= word;
  }

  GRADWIRE_DEVICE static Halves split(const Eight& eight) {
    Halves halves{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) {
      halves.high.words[i] = simt::pick_bytes(get(eight, 2 * i), get(eight, 2 * i + 1), 0x7632);
      halves.low.words[i] = simt::pick_bytes(get(eight, 2 * i), get(eight, 2 * i + 1), 0x5410);
    }
    return halves;
  }
  GRADWIRE_DEVICE static Eight join(const Halves& halves) {
    Eight eight{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) {
      const u32 selector = i % 2 == 0 ? 0x5410 : 0x7632;
      merge(eight, i,
            simt::pick_bytes(halves.low.words[i / 2], halves.high.words[i / 2], selector));
    }
    return eight;
  }

  GRADWIRE_DEVICE static Floats widen(const Eight& eight) { return eight; }
  GRADWIRE_DEVICE static Eight round(const Floats& floats) { return floats; }
};

/// The values `begin` to `end` of a tile. The others read as zeros, and are not written.
template <class Type>
class TileValues {
 public:
  using Eight = Type::Eight;

  GRADWIRE_DEVICE TileValues(Address address, u32 begin, u32 end)
      : words_(simt::at<typename Type::Word>(address)),
        begin_(begin),
        end_(end),
        is_whole_(end - begin == kTile && address % sizeof(Quad) == 0) {}

  /// A tile that is short or not aligned goes value by value.
  GRADWIRE_DEVICE bool is_whole() const { return is_whole_; }

  GRADWIRE_DEVICE Eight load_whole(u32 index) const {
    return reinterpret_cast<const Eight*>(words_)[index];
  }

  GRADWIRE_DEVICE Eight load(u32 index) const {
    return is_whole_ ? load_whole(index) : load_part(index);
  }

  GRADWIRE_DEVICE Eight load_part(u32 index) const {
    Eight eight{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) {
      if (has(8 * index + i)) Type::merge(eight, i, words_[8 * index + i]);
    }
    return eight;
  }

  GRADWIRE_DEVICE void store(u32 index, const Eight& eight) const {
    if (is_whole_) {
      reinterpret_cast<Eight*>(words_)[index] = eight;
      return;
    }
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) {
      if (has(8 * index + i)) words_[8 * index + i] = Type::get(eight, i);
    }
  }

 private:
  GRADWIRE_DEVICE bool has(u32 i) const { return i - begin_ < end_ - begin_; }

  Type::Word* words_;
  u32 begin_;
  u32 end_;
  bool is_whole_;
};

}  // namespace gradwire::device
