// A warp decodes one tile. On any bytes it reads only within the message.
#pragma once

#include "device/codec/low_halves.h"
#include "device/codec/tables.h"

namespace gradwire::device {

template <class Type>
struct DecoderMemory {
  static constexpr u32 kMostWords = kLanes * kStreamWords / 2;

  /// A damaged stream may run on behind the last one, by 16 bits for each of its values.
  Pair streams[kMostWords + 2 * kGroups + 2];
  Quad table[32];
  /// The high and the low halves of two groups wait here for their places between the zeros.
  Quad waiting[Type::kLowBits > 0 ? 2 : 1][2 * kLanes];
};

template <class Type>
class TileDecoder {
 public:
  GRADWIRE_DEVICE TileDecoder(DecoderMemory<Type>& memory, const Pair* message, u32 words)
      : memory_(&memory), message_(message), words_(words) {}

  /// Calls `take(index, eight)` for each of the lane's eights. Returns false on all lanes if the
  /// tile is damaged, after any number of those calls.
  template <class Take>
  GRADWIRE_DEVICE bool decode(u32 place, const Take& take) {
    if (place != 0 && !open(place)) return false;
    if (place != 0 && head_.has_map == 0) {
      GRADWIRE_DEVICE_UNROLL(2)
      for (u32 index = lane_; index < kEights; index += kLanes) take(index, Type::join(next()));
    } else {
      spread(take);
    }
    const u32 first_byte = next_word_ - 8 - simt::shared_place(memory_->streams);
    const bool has_ended = place == 0 || 8 * first_byte + bit_ % 32 == end_bit_;
    return !simt::any(is_damaged_ || !has_ended);
  }

 private:
  GRADWIRE_DEVICE bool holds(u32 place, u32 words) const {
    return place <= words_ && words <= words_ - place;
  }

  /// Reads the head and the masks of the map, and copies the streams and their table.
  GRADWIRE_DEVICE bool open(u32 place) {
    if (!holds(place, 3)) return false;
    const u32 word =
        holds(place, lane_ / 2 + 1) ? reinterpret_cast<const u32*>(message_ + place)[lane_] : 0;
    head_ = TileHead::unpack(simt::shuffle(word, 0));
    lows_place_ = simt::shuffle(word, 1);
    means_ = simt::shuffle(word, kPredictionsAt + lane_ % kGroups / 4) >> (lane_ % 4 * 8) & 255U;
    u32 bits = head_.least_bits;
    for (u32 i = 0; i < head_.planes; ++i)
      bits += (simt::shuffle(word, kPlanesAt + i) >> lane_ & 1U) << i;
    const u32 start = simt::sum_below(bits);
    end_bit_ = start + bits;
    const u32 stream_words = divide_up(simt::shuffle(end_bit_, kLanes - 1), 64);
    const u32 words = head_.words() + head_.eights + stream_words + head_.has_map * kMapWords;
    if (head_.table > kStoredTable || stream_words > DecoderMemory<Type>::kMostWords ||
        !holds(place, words) || (head_.has_map == 0 && head_.eights != kEights) || !open_lows())
      return false;

    fractions_ = message_ + place + head_.words();
    const Pair* const streams = fractions_ + head_.eights;
    if (16 * lane_ < head_.eights) simt::prefetch(fractions_ + 16 * lane_);
    if (lane_ < head_.eights) next_fractions_ = fractions_[lane_];
    if (head_.has_map != 0) {
      masks_ = reinterpret_cast<const u32*>(streams + stream_words)[lane_];
      flags_ = reinterpret_cast<const u8*>(message_ + place + words);
      const u32 mixed = simt::sum(lane_ % 2 * simt::count_ones(masks_));
      if (!holds(place + words, divide_up(mixed, 8))) return false;
    }
    simt::sync();
    memory_->table[lane_] = reinterpret_cast<const Quad*>(kCodeTables.decode[head_.table])[lane_];
    for (u32 first = lane_; first < stream_words; first += 8 * kLanes) {
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < 8 * kLanes; i += kLanes) {
        if (first + i < stream_words) memory_->streams[first + i] = streams[first + i];
      }
    }
    simt::sync();
    bit_ = start;
    next_word_ = simt::shared_place(memory_->streams) + start / 32 * 4;
    first_ = take_word();
    second_ = take_word();
    return true;
  }

  GRADWIRE_DEVICE bool open_lows() {
    if (lows_place_ == 0) return true;
    const u32 width_words = head_.low_width == 0 ? 2 * divide_up(head_.eights, kLanes) : 0;
    if (Type::kLowBits == 0 || !holds(lows_place_, width_words)) return false;
    lows_ = message_ + lows_place_ + width_words;
    low_bytes_ = 8 * smaller(words_ - lows_place_ - width_words, 2 * kEights);
    const u32 expected = head_.eights * (head_.low_width == 0 ? 8 : width_of(head_.low_width));
    for (u32 at = 128 * lane_; at < smaller(expected, low_bytes_); at += 128 * kLanes)
      simt::prefetch(message_ + lows_place_ + at / 8);
    return true;
  }

  GRADWIRE_DEVICE u32 take_word() {
    const u32 word = simt::shared<u32>(next_word_);
    next_word_ += 4;
    return word;
  }

  /// Decodes this lane's part of the next group.
  GRADWIRE_DEVICE Halves next() {
    const u32 mean = simt::shuffle(means_, group_);
    const u32 index = kLanes * group_++ + lane_;
    Halves halves{};
    if (index >= head_.eights) return halves;
    const Pair fractions = next_fractions_;
    if (index + kLanes < head_.eights) next_fractions_ = fractions_[index + kLanes];
    if constexpr (Type::kLowBits > 0) {
      if (lows_place_ != 0) halves.low = next_lows(index);
    }
    Pair residuals{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32& four : residuals.words) {
      const u32 two = next_two_residuals();
      four = simt::pick_bytes(two, next_two_residuals(), 0x5410);
    }
    const Pair exponents = Predictor(head_.table).exponents(residuals, mean);
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 2; ++i) {
      constexpr u32 kTop = 0x80808080;
      const u32 upper = (fractions.words[i] & kTop) | (exponents.words[i] >> 1U & ~kTop);
      const u32 lower = (fractions.words[i] & ~kTop) | (exponents.words[i] << 7U & kTop);
      halves.high.words[2 * i] = simt::pick_bytes(lower, upper, 0x5140);
      halves.high.words[2 * i + 1] = simt::pick_bytes(lower, upper, 0x7362);
    }
    return halves;
  }

  /// Returns them in the two lowest bytes.
  GRADWIRE_DEVICE u32 next_two_residuals() {
    const auto look_up = [&](u32 window) -> u32 {
      return simt::shared<u16>(simt::dot(window, 2U << 24U, simt::shared_place(memory_->table)));
    };
    const u32 window = simt::funnel_left(second_, first_, bit_);
    const u32 a = look_up(window);
    const u32 rest = simt::funnel_left(0, window, a);
    const u32 b = look_up(rest);
    const u32 before = bit_;
    bit_ += a + b;
    if (((bit_ ^ before) & 32U) != 0) {
      first_ = second_;
      second_ = take_word();
    }
    return simt::pick_bytes(simt::dot(a, 0x100, simt::funnel_left(window, 0, a)),
                            simt::dot(b, 0x100, simt::funnel_left(rest, 0, b)), 0x0040);
  }

  GRADWIRE_DEVICE Quad next_lows(u32 index) {
    u32 width = width_of(head_.low_width);
    u32 at = index * width;
    if (head_.low_width == 0) {
      const GroupWidths widths =
          reinterpret_cast<const GroupWidths*>(message_ + lows_place_)[index / kLanes];
      width = widths.own_width();
      at = lows_read_ + widths.bytes_below();
      lows_read_ += widths.bytes_of(~0U);
    }
    if (at + width > low_bytes_ || width > Type::kLowBits) {
      is_damaged_ = true;
      return {};
    }
    if (head_.low_width == 15) {
      const Pair a = lows_[2 * index];
      const Pair b = lows_[2 * index + 1];
      return {{a.words[0], a.words[1], b.words[0], b.words[1]}};
    }
    u32 words[5] = {};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < divide_up(Type::kLowBits + 3, 4); ++i) {
      if (4 * i < at % 4 + width) words[i] = reinterpret_cast<const u32*>(lows_)[at / 4 + i];
    }
    PackedLows packed{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i)
      packed.words[i / 2] |= u64{simt::funnel_right(words[i], words[i + 1], 8 * at)}
                             << (i % 2 * 32);
    return unpack_lows(packed, width);
  }

  /// Puts the values between the zeros of the map. Without a tile, the masks are empty.
  template <class Take>
  GRADWIRE_DEVICE void spread(const Take& take) {
    u32 taken = 0;
    GRADWIRE_DEVICE_UNROLL(1)
    for (u32 group = 0; group < kGroups; ++group) {
      const u32 live = simt::shuffle(masks_, 2 * group);
      const u32 mixed = simt::shuffle(masks_, 2 * group + 1);
      Halves halves{};
      if ((live | mixed) != 0) {
        const bool is_mixed = (mixed >> lane_ & 1U) != 0;
        const u32 flags = is_mixed ? flags_[simt::count_below(mixed)] : 255 * (live >> lane_ & 1U);
        flags_ += simt::count_ones(mixed);
        const u32 from = taken + simt::sum_below(simt::count_ones(flags));
        taken = simt::shuffle(from + simt::count_ones(flags), kLanes - 1);
        if (8 * kLanes * group_ < taken) wait_with_next();
        halves.high = pick(memory_->waiting[0], from, flags);
        if constexpr (Type::kLowBits > 0) {
          if (lows_place_ != 0) halves.low = pick(memory_->waiting[1], from, flags);
        }
      }
      take(kLanes * group + lane_, Type::join(halves));
    }
    is_damaged_ |= divide_up(taken, 8) != head_.eights;
  }

  GRADWIRE_DEVICE void wait_with_next() {
    const u32 slot = kLanes * (group_ % 2) + lane_;
    const Halves halves = next();
    simt::sync();
    memory_->waiting[0][slot] = halves.high;
    if constexpr (Type::kLowBits > 0) memory_->waiting[1][slot] = halves.low;
    simt::sync();
  }

  GRADWIRE_DEVICE static Quad pick(const Quad* waiting, u32 from, u32 flags) {
    Quad picked{};
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) {
      if ((flags >> i & 1U) != 0)
        NarrowType::merge(picked, i, reinterpret_cast<const u16*>(waiting)[from++ % (16 * kLanes)]);
    }
    return picked;
  }

  DecoderMemory<Type>* memory_;
  const Pair* message_;
  u32 words_;
  u32 lane_ = simt::lane();
  TileHead head_{};
  u32 means_ = 0;  ///< Lane g has that of group g.
  u32 group_ = 0;  ///< the next one to decode
  bool is_damaged_ = false;

  const Pair* fractions_ = nullptr;
  Pair next_fractions_{};

  // The next code begins at bit `bit_` modulo 32 of `first_`.
  u32 first_ = 0;
  u32 second_ = 0;
  u32 next_word_ = 0;  ///< its place in shared memory
  u32 bit_ = 0;
  u32 end_bit_ = 0;

  u32 masks_ = 0;
  const u8* flags_ = nullptr;

  u32 lows_place_ = 0;
  const Pair* lows_ = nullptr;
  u32 low_bytes_ = 0;  ///< that the message has from there on
  u32 lows_read_ = 0;
};

}  // namespace gradwire::device
