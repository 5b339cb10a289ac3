// A warp encodes one tile: the zero map, predicted exponents, and the cheapest fixed table.
#pragma once

#include "device/codec/low_halves.h"
#include "device/codec/tables.h"

namespace gradwire::device {

struct EncoderMemory {
  Quad eights[kEights];  ///< the high halves, then the joined streams, then the low halves
  u32 streams[kStreamWords + 1][kLanes];
  Quad table[64];
  u8 flags[kEights];  ///< of the values that are not zero
};

template <class Type>
class TileEncoder {
 public:
  GRADWIRE_DEVICE TileEncoder(EncoderMemory& memory, const TileValues<Type>& values)
      : memory_(&memory), values_(values) {}

  /// Returns the tile's place. `allocate(words, is_last)` gives a place in the message.
  template <class Allocate>
  GRADWIRE_DEVICE u32 encode(Pair* message, const Allocate& allocate) {
    const Survey survey = stage<false>();
    const bool has_lows = Type::kLowBits > 0 && simt::any(survey.low_bits != 0);
    if (!has_lows && !simt::any(survey.high_bits != 0)) {
      allocate(0, true);
      return 0;
    }
    u32 map_words = 0;
    if (simt::sum(survey.zeros) >= kSampledZerosForMap) {
      map_words = find_zeros(has_lows);
      drop_zeros();
    }
    const u32 means = predict();
    const u32 bits = code_exponents(means);
    const u32 start = simt::sum_below(bits);
    const u32 stream_words = divide_up(simt::shuffle(start + bits, kLanes - 1), 64);

    const u32 place = allocate(head_.words() + head_.eights + stream_words + map_words, !has_lows);
    Pair* const fractions = message + place + head_.words();
    write_lengths_and_means(message + place, bits, means);
    write_fractions(fractions);
    write_streams(fractions + head_.eights, stream_words, start, bits);
    if (head_.has_map != 0) write_map(fractions + head_.eights + stream_words);
    u32 lows = 0;
    if constexpr (Type::kLowBits > 0) {
      if (has_lows) lows = write_lows(message, allocate);
    }
    if (lane_ == 0) message[place] = {{head_.packed(), lows}};
    return place;
  }

 private:
  /// One value in eight is sampled. A map pays from about 64 zeros on.
  static constexpr u32 kSampledZerosForMap = 8;

  struct Survey {
    u32 high_bits;
    u32 low_bits;
    u32 zeros;
  };

  GRADWIRE_DEVICE u32 index_in(u32 group) const { return kLanes * group + lane_; }
  GRADWIRE_DEVICE u32 groups() const { return divide_up(head_.eights, kLanes); }
  GRADWIRE_DEVICE u16* halves() const { return reinterpret_cast<u16*>(memory_->eights); }

  /// Copies one half of each value into shared memory.
  template <bool kIsLow>
  GRADWIRE_DEVICE Survey stage() {
    Survey survey{};
    const auto keep = [&](u32 group, const Type::Eight& eight, u32 sampled) {
      const Halves both = Type::split(eight);
      memory_->eights[index_in(group)] = kIsLow ? both.low : both.high;
      survey.high_bits |= all_bits(both.high);
      survey.low_bits |= all_bits(both.low);
      survey.zeros += Type::get(eight, sampled) == 0 ? 1 : 0;
    };
    simt::sync();
    if (values_.is_whole()) {
      GRADWIRE_DEVICE_UNROLL()
      for (u32 group = 0; group < kGroups; ++group)
        keep(group, values_.load_whole(index_in(group)), group % 8);
    } else {
      GRADWIRE_DEVICE_UNROLL(1)
      for (u32 first = 0; first < kGroups; first += 8) {
        GRADWIRE_DEVICE_UNROLL()
        for (u32 i = 0; i < 8; ++i) keep(first + i, values_.load_part(index_in(first + i)), i);
      }
    }
    simt::sync();
    return survey;
  }

  /// Returns the words of the map.
  GRADWIRE_DEVICE u32 find_zeros(bool has_lows) {
    u32 live = 0;
    u32 mixed = 0;
    GRADWIRE_DEVICE_UNROLL(2)
    for (u32 index = lane_; index < kEights; index += kLanes) {
      const Quad high = memory_->eights[index];
      const Quad low = has_lows ? Type::split(values_.load(index)).low : Quad{};
      u32 spread = 0;
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < 4; ++i) {
        const u32 two = high.words[i] | low.words[i];
        spread |= ((((two & 0x7fff7fffU) + 0x7fff7fff) | two) & 0x80008000) >> (15 - 2 * i);
      }
      const u32 flags = (spread | spread >> 15U) & 255U;
      memory_->flags[index] = static_cast<u8>(flags);
      live += simt::count_ones(flags);
      mixed += is_mixed(flags) ? 1 : 0;
    }
    head_.has_map = 1;
    head_.eights = divide_up(simt::sum(live), 8);
    return kMapWords + divide_up(simt::sum(mixed), 8);
  }

  GRADWIRE_DEVICE static bool is_mixed(u32 flags) { return flags != 0 && flags != 255; }

  /// Closes the gaps in place, and repeats the last value up to a multiple of 8.
  GRADWIRE_DEVICE void drop_zeros() {
    u32 kept = 0;
    for (u32 index = lane_; index < kEights; index += kLanes) {
      const u32 flags = memory_->flags[index];
      if (!simt::any(flags != 0)) continue;
      const Quad eight = memory_->eights[index];
      simt::sync();
      u32 to = kept + simt::sum_below(simt::count_ones(flags));
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < 8; ++i) {
        if ((flags >> i & 1U) != 0) halves()[to++] = static_cast<u16>(half_of(eight, i));
      }
      kept = simt::shuffle(to, kLanes - 1);
    }
    simt::sync();
    if (kept + lane_ < 8 * head_.eights) halves()[kept + lane_] = halves()[kept - 1];
    simt::sync();
  }

  /// Lane g returns the prediction for group g: the mean of each lane's largest exponent, of every
  /// second value. Unlike the plain mean, this ignores the zeros that no map has taken.
  GRADWIRE_DEVICE u32 predict() const {
    u32 own = 0;
    GRADWIRE_DEVICE_UNROLL(4)
    for (u32 group = 0; group < groups(); ++group) {
      const Quad eight = memory_->eights[index_in(group)];
      const u32 top = larger(larger(eight.words[0] << 1U, eight.words[1] << 1U),
                             larger(eight.words[2] << 1U, eight.words[3] << 1U)) >>
                      24U;
      const u32 total = simt::sum(index_in(group) < head_.eights && top != 0 ? top + 0x10000 : 0);
      if (lane_ == group) own = total;
    }
    const u32 lanes = larger(own >> 16U, 1U);
    return ((own & 0xffffU) + lanes / 2) / lanes;
  }

  /// Counts the symbols of a sample under both predictors. Each lane then prices one table.
  GRADWIRE_DEVICE u32 choose_table(u32 means) const {
    u64 counts[2] = {};  // 4 bits for each symbol
    GRADWIRE_DEVICE_UNROLL(4)
    for (u32 group = 0; group < groups(); group += 2) {
      const u32 mean = simt::shuffle(means, group);
      // Without the last lane, the warp's count of a symbol fits a byte.
      if (index_in(group) >= head_.eights || lane_ == kLanes - 1) continue;
      const u32 at = 8 * index_in(group) + (lane_ / 4 + group / 2) % 8;
      const u32 exponent = halves()[at] >> 7 & 255U;
      const u32 previous = at % 8 == 0 ? mean - 1 : halves()[at - 1] >> 7 & 255U;
      counts[0] += u64{1} << (4 * smaller(exponent - mean + Predictor::kMeanOffset, kEscape));
      counts[1] +=
          u64{1} << (4 * smaller(exponent - previous + Predictor::kPreviousOffset, kEscape));
    }
    const Quad lengths = kCodeTables.lengths[lane_];
    u32 cost = 0;
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 4; ++i) {
      const u32 shift = i / 2 * 32 + i % 2 * 4;
      const u32 of_mean = simt::sum(static_cast<u32>(counts[0] >> shift) & 0x0f0f0f0fU);
      const u32 of_previous = simt::sum(static_cast<u32>(counts[1] >> shift) & 0x0f0f0f0fU);
      cost = simt::dot(lane_ < kTables / 2 ? of_mean : of_previous, lengths.words[i], cost);
    }
    return simt::least(cost * kLanes + lane_) % kLanes;
  }

  /// Returns the bits of this lane's stream.
  GRADWIRE_DEVICE u32 code_exponents(u32 means) {
    u32 bits = 0;
    for (head_.table = choose_table(means);; head_.table = kStoredTable) {
      bits = code_stream(means);
      // The sample has misled if the streams are longer than the exponents, or one has no room.
      const bool fits = simt::sum(bits) <= 64 * head_.eights && simt::most(bits) <= 32 * kRoom;
      if (fits || head_.table == kStoredTable) break;
    }
    head_.least_bits = smaller(simt::least(bits), 1020U) / 4 * 4;
    head_.planes = simt::bit_width(simt::most(bits) - head_.least_bits);
    return bits;
  }

  /// A stream that exceeds these words is given up. Eight more codes fit the rows behind them.
  static constexpr u32 kRoom = kStreamWords - 4;
  static constexpr u32 kRowBytes = 4 * kLanes;

  GRADWIRE_DEVICE u32 code_stream(u32 means) {
    const auto* const codes = reinterpret_cast<const Quad*>(kCodeTables.encode[head_.table]);
    simt::sync();
    memory_->table[lane_] = codes[lane_];
    memory_->table[kLanes + lane_] = codes[kLanes + lane_];
    simt::sync();
    const u32 table = simt::shared_place(memory_->table);
    const Predictor predictor(head_.table);
    u32 row = simt::shared_place(&memory_->streams[0][lane_]);
    const u32 last_row = row + kRowBytes * (head_.table == kStoredTable ? kStreamWords : kRoom);
    u32 high = 0;
    u32 low = 0;
    u32 bits = 0;  // The codes add to its upper half, which does no harm.
    GRADWIRE_DEVICE_UNROLL(2)
    for (u32 group = 0; group < groups(); ++group) {
      const u32 mean = simt::shuffle(means, group);
      if (index_in(group) >= head_.eights) continue;
      const Quad eight = memory_->eights[index_in(group)];
      const Pair exponents{
          {
              simt::pick_bytes(eight.words[0] << 1U, eight.words[1] << 1U, 0x7531),
              simt::pick_bytes(eight.words[2] << 1U, eight.words[3] << 1U, 0x7531),
          },
      };
      const Pair residuals = predictor.residuals(exponents, mean);
      u32 entries[8] = {};
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < 8; ++i)
        entries[i] = simt::shared<u32>(simt::dot(residuals.words[i / 4], 4U << (i % 4 * 8), table));
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < 8; ++i) {
        high = simt::funnel_left(low, high, entries[i]);
        low = simt::funnel_left(entries[i], low, entries[i]);
        if (i % 2 == 0) continue;
        const u32 before = bits;
        bits += entries[i - 1] + entries[i];
        if (((bits ^ before) & 32U) == 0) continue;
        simt::shared<u32>(row) = simt::funnel_right(low, high, bits);
        row += kRowBytes;
      }
      row = smaller(row, last_row);
    }
    simt::shared<u32>(row) = simt::funnel_right(0, low, bits);
    return bits & 0xffffU;
  }

  GRADWIRE_DEVICE void write_lengths_and_means(Pair* tile, u32 bits, u32 means) const {
    auto* const words = reinterpret_cast<u32*>(tile);
    const u32 planes = 2 * divide_up(head_.planes, 2);
    u32 own = 0;
    for (u32 i = 0; i < planes; ++i) {
      const u32 plane = simt::ballot(((bits - head_.least_bits) >> i & 1U) != 0);
      if (lane_ == i) own = plane;
    }
    if (lane_ < planes) words[kPlanesAt + lane_] = own;
    if (lane_ < kGroups)
      reinterpret_cast<u8*>(words + kPredictionsAt)[lane_] = static_cast<u8>(means);
  }

  GRADWIRE_DEVICE void write_fractions(Pair* out) const {
    const auto four = [](u32 a, u32 b) {
      return (simt::pick_bytes(a, b, 0x6420) & 0x7f7f7f7fU) |
             (simt::pick_bytes(a, b, 0x7531) & 0x80808080);
    };
    GRADWIRE_DEVICE_UNROLL(4)
    for (u32 index = lane_; index < head_.eights; index += kLanes) {
      const Quad eight = memory_->eights[index];
      out[index] = {{four(eight.words[0], eight.words[1]), four(eight.words[2], eight.words[3])}};
    }
  }

  /// Joins the streams in shared memory, where each begins at any bit.
  GRADWIRE_DEVICE void write_streams(Pair* out, u32 words, u32 start, u32 bits) {
    simt::sync();
    for (u32 i = lane_; i <= words / 2; i += kLanes) memory_->eights[i] = {};
    simt::sync();
    u32* const joined = reinterpret_cast<u32*>(memory_->eights) + start / 32;
    u32 previous = 0;
    for (u32 i = 0; 32 * i < start % 32 + bits; ++i) {
      const u32 word = 32 * i < bits ? memory_->streams[i][lane_] : 0;
      simt::atomic_or(joined + i, simt::funnel_right(word, previous, start));
      previous = word;
    }
    copy_out(out, words);
  }

  GRADWIRE_DEVICE void copy_out(Pair* out, u32 words) const {
    simt::sync();
    GRADWIRE_DEVICE_UNROLL(4)
    for (u32 i = lane_; i < words; i += kLanes)
      out[i] = reinterpret_cast<const Pair*>(memory_->eights)[i];
  }

  GRADWIRE_DEVICE void write_map(Pair* out) const {
    u8* const bytes = reinterpret_cast<u8*>(out + kMapWords);
    u32 written = 0;
    for (u32 group = 0; group < kGroups; ++group) {
      const u8 flags = memory_->flags[index_in(group)];
      const u32 live = simt::ballot(flags != 0);
      const u32 mixed = simt::ballot(is_mixed(flags));
      if (lane_ == 0) out[group] = {{live, mixed}};
      if (is_mixed(flags)) bytes[written + simt::count_below(mixed)] = flags;
      written += simt::count_ones(mixed);
    }
    pad(bytes, written);
  }

  GRADWIRE_DEVICE void pad(u8* bytes, u32 size) const {
    if (size + lane_ < 8 * divide_up(size, 8)) bytes[size + lane_] = 0;
  }

  /// The low halves have their own place, because their size is known only now. Returns it.
  template <class Allocate>
  GRADWIRE_DEVICE u32 write_lows(Pair* message, const Allocate& allocate) {
    stage<true>();
    if (head_.has_map != 0) drop_zeros();
    u32 bytes = 0;
    u32 widest = 0;
    GRADWIRE_DEVICE_UNROLL(4)
    for (u32 index = lane_; index < head_.eights; index += kLanes) {
      const u32 code = width_code_of(memory_->eights[index]);
      bytes += width_of(code);
      widest = larger(widest, code);
    }
    bytes = simt::sum(bytes);
    widest = simt::most(widest);
    u32 width_words = 2 * groups();
    if (width_of(widest) * head_.eights <= bytes + 8 * width_words) {
      head_.low_width = widest;
      bytes = width_of(widest) * head_.eights;
      width_words = 0;
    }
    const u32 place = allocate(width_words + divide_up(bytes, 8), true);
    if (head_.low_width != 15) pack(reinterpret_cast<GroupWidths*>(message + place), bytes);
    copy_out(message + place + width_words, divide_up(bytes, 8));
    return place;
  }

  /// Packs the low halves in place, and writes their widths unless all have the same.
  GRADWIRE_DEVICE void pack(GroupWidths* out, u32 size) {
    u8* const bytes = reinterpret_cast<u8*>(memory_->eights);
    u32 packed_bytes = 0;
    for (u32 group = 0; group < groups(); ++group) {
      const bool is_coded = index_in(group) < head_.eights;
      const Quad lows = is_coded ? memory_->eights[index_in(group)] : Quad{};
      simt::sync();
      u32 width = is_coded ? head_.low_width : 0;
      u32 at = index_in(group) * width;
      if (head_.low_width == 0) {
        const u32 code = width_code_of(lows);
        const GroupWidths widths = GroupWidths::gather(code);
        if (lane_ == 0) out[group] = widths;
        width = width_of(code);
        at = packed_bytes + widths.bytes_below();
        packed_bytes += widths.bytes_of(~0U);
      }
      const PackedLows packed = pack_lows(lows, width);
      GRADWIRE_DEVICE_UNROLL()
      for (u32 i = 0; i < Type::kLowBits; ++i) {
        if (i < width) bytes[at + i] = static_cast<u8>(packed.words[i / 8] >> (i % 8 * 8));
      }
    }
    pad(bytes, size);
  }

  EncoderMemory* memory_;
  TileValues<Type> values_;
  u32 lane_ = simt::lane();
  TileHead head_{
      .eights = kEights,
      .table = 0,
      .has_map = 0,
      .planes = 0,
      .low_width = 0,
      .least_bits = 0,
  };
};

}  // namespace gradwire::device
