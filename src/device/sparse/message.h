// A tensor's section of a sparse message, as docs/spec/device-message.md describes it: indices in
// Elias and Fano's code, and values with the bits of lossy::code_values.
#pragma once

#include "device/sparse/run.h"

namespace gradwire::device::sparse {

/// The words must be zero there. Any lanes may write neighboring fields at once.
GRADWIRE_DEVICE void put_bits(u32* words, u64 at, u64 field) {
  words += at / 32;
  simt::atomic_or(words, static_cast<u32>(field << at % 32));
  for (field >>= 32 - at % 32; field != 0; field >>= 32U)
    simt::atomic_or(++words, static_cast<u32>(field));
}

GRADWIRE_DEVICE u64 get_bits(const u32* words, u64 at, u32 width) {
  words += at / 32;
  u64 field = *words >> at % 32;
  for (u64 known = 32 - at % 32; known < width; known += 32) field |= u64{*++words} << known;
  return field & ((u64{1} << width) - 1);
}

/// f16 values are shifted, so that the largest is just below 2^15.
GRADWIRE_DEVICE int octaves_of(float largest) {
  int exponent = 15;
  if (largest != 0) std::frexp(largest, &exponent);
  return exponent - 15;
}

/// `scale` is the largest magnitude of the value's group.
GRADWIRE_DEVICE u32 to_symbol(const Section& section, float value, float scale) {
  if (section.levels != 0) {
    if (scale == 0) return section.levels;
    const float place =
        simt::as_float(magnitude(value / scale)) * static_cast<float>(section.levels);
    const auto below = static_cast<u32>(place);
    const u32 level = below + (place - static_cast<float>(below) >= 0.5F ? 1 : 0);
    return value < 0 ? section.levels - level : section.levels + level;
  }
  if (section.dtype == DType::f32) return simt::as_bits(value);
  if (section.dtype == DType::f16)
    value = static_cast<float>(std::ldexp(double{value}, -octaves_of(scale)));
  return to_half(fitted(value, section.dtype), section.dtype);
}

GRADWIRE_DEVICE float from_symbol(const Section& section, u32 symbol, float scale) {
  if (section.levels != 0) {
    const auto levels = static_cast<float>(section.levels);
    return (static_cast<float>(symbol) - levels) / levels * scale;
  }
  if (section.dtype == DType::f32) return simt::as_float(symbol);
  const float value = from_half(static_cast<u16>(symbol), section.dtype);
  if (section.dtype == DType::bf16) return value;
  const double largest = 0x1.fffffep127;
  const double shifted = std::ldexp(double{value}, octaves_of(scale));
  return static_cast<float>(larger(-largest, smaller(shifted, largest)));
}

GRADWIRE_DEVICE float scale_of(const Section& section, const u32* message, u32 entry) {
  return section.group == 0 ? 0 : simt::as_float(message[section.scales + entry / section.group]);
}

/// Adds a message's values in one run to `sums`. It stays in bounds whatever the message holds.
GRADWIRE_DEVICE void add_entries(const Section& section, const u32* message, Range run,
                                 float* sums) {
  const u32 low_bits = section.low_bits;
  const u32 width = low_bits + section.value_bits;
  const u32 skip = run.first >> section.skip_shift();
  const u64 first_high = run.first >> low_bits;
  const u64 last_high = (run.first + run.count - 1) >> low_bits;
  const u64 words = section.entries - section.highs;
  u32 entries = skip == 0 ? 0 : message[section.skips + skip - 1];
  // The set bit of an entry lies at its number plus the high bits of its index.
  const u64 start = (u64{skip} << section.skip_shift() >> low_bits) + entries;
  for (u64 word = start / 32; word < words && 32 * word <= last_high + entries; word += kLanes) {
    const u64 own = word + simt::lane();
    u32 ones = own < words ? message[section.highs + own] : 0;
    if (own == start / 32) ones &= ~0U << start % 32;
    u32 entry = entries + simt::sum_below(simt::count_ones(ones));
    for (; ones != 0; ones &= ones - 1, ++entry) {
      const u64 high = 32 * own + lowest_one(ones) - entry;
      if (high < first_high || high > last_high || entry >= section.count) continue;
      const u64 field = get_bits(message + section.entries, u64{entry} * width, width);
      const u64 index = (high << low_bits | (field & ((1U << low_bits) - 1))) - run.first;
      if (index >= run.count) continue;
      const auto symbol = static_cast<u32>(field >> low_bits);
      sums[index] += from_symbol(section, symbol, scale_of(section, message, entry));
    }
    entries = simt::shuffle(entry, kLanes - 1);
  }
  simt::sync();
}

}  // namespace gradwire::device::sparse
