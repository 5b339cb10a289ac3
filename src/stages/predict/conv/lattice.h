// Blocks of elements on the lattice (docs/spec/format.md 6.3, 6.4): symbols and raw bits given
// integer guesses, and back. In: sign, exponent and top L fraction bits of elements of one tap, X
// of their guesses, what is known of their kernels. Out: symbol, mask of raw bits and value of
// each; or the elements. Assumes: |X| < 2^31. All formulas are those of the format, in its letters.
// Loops have no branch, no table and no shift that differs by element, so that compilers make
// vectors of them for baseline x86-64 too. The lattice is linear between powers of two, as a
// float's bits are: what the format shifts is read off the bits of small integers as floats, which
// hold them exactly. All else fits 16 bits, or leaves them only where the element is an escape or
// no number.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdlib>
#include <cstring>

#include "stages/predict/conv/kernels.h"

namespace gradwire::predict {

/// Sums and shifts of lanes are cut to lanes, which tells compilers that no more is needed.
using Lane = std::int16_t;
constexpr Lane lane(std::int32_t value) noexcept { return static_cast<Lane>(value); }
constexpr Lane lesser(Lane a, Lane b) noexcept { return a < b ? a : b; }
constexpr Lane greater(Lane a, Lane b) noexcept { return a > b ? a : b; }
/// All ones where a condition holds; branches would keep loops from becoming vectors.
constexpr Lane mask_of(bool condition) noexcept { return condition ? Lane{-1} : Lane{0}; }
constexpr Lane select(Lane mask, Lane yes, Lane no) noexcept {
  return lane((yes & mask) | (no & ~mask));
}

inline std::uint32_t float_bits(std::uint32_t value) noexcept {
  return std::bit_cast<std::uint32_t>(static_cast<float>(static_cast<std::int32_t>(value)));
}
/// The float of some bits, truncated.
inline std::uint32_t from_float_bits(std::uint32_t bits) noexcept {
  return static_cast<std::uint32_t>(static_cast<std::int32_t>(std::bit_cast<float>(bits)));
}

/// Two lanes in a word, the first one below. Words of floats are made of them and become them again
/// without moving lanes between the halves of a vector, which is slow.
inline std::uint32_t load_pair(const Lane* from) noexcept {
  std::uint32_t pair;
  std::memcpy(&pair, from, sizeof pair);
  return pair;
}
inline void store_pair(std::uint32_t low, std::uint32_t high, Lane* to) noexcept {
  const std::uint32_t pair = (low & 0xffff) | high << 16;
  std::memcpy(to, &pair, sizeof pair);
}

/// Most elements that go through the lattice at a time; their number is even.
inline constexpr std::size_t kLatticeBlock = 256;
using Lanes = std::array<Lane, kLatticeBlock>;

/// Sign, exponent and the top L fraction bits of an element: 16 bits in all dtypes.
using Top = std::uint16_t;

/// What the lattice knows of the kernels of a chunk: C, and where values begin and cease to grow,
/// as exponent and 7 fraction bits.
struct KernelLanes {
  Lane* scales;
  Lane* floors;
  Lane* caps;

  void set(std::int32_t base, const std::int32_t* from, std::size_t n) const noexcept {
    for (std::size_t j = 0; j < n; ++j) {
      // Bounds are as far as exponents of 8 bits tell them apart; s = -8 gives 0 as -9 does.
      const std::int32_t middle = std::clamp(base + from[j], -8, 263);
      scales[j] = lane(from[j]);
      floors[j] = lane((middle - 8) * 128);
      caps[j] = lane(std::min(middle + 7, 255) * 128);
    }
  }
  KernelLanes from(std::size_t first) const noexcept {
    return {scales + first, floors + first, caps + first};
  }
};

template <int L>
class Lattice {
 public:
  explicit Lattice(const KernelRun& run)
      : reach_(lane(static_cast<std::int32_t>(kernel_reach(run.taps->effort)))),
        escape_(lane(2 * reach_ + 15)),
        most_step_(lane((1 << float_format(run.dtype).exponent_bits) - 2 - L)),
        half_(run.parameters->kept == L) {}

  static constexpr Lane kAllRaw = (1 << L) - 1;
  std::uint8_t escape() const noexcept { return static_cast<std::uint8_t>(escape_); }

  /// Lattice positions m2 of guesses, -1 - m2 of negative ones.
  void guess(const Tap& tap, const std::int32_t* sums, std::size_t n,
             Lane* __restrict guesses) const noexcept {
    const unsigned shift = tap.h - 1;
    constexpr std::int32_t kLinear = (2 << L) - 1;
    const std::int32_t origin = ((127 + L) << (L + 1)) - half_;
    const std::int32_t last = ((14 - L) << (L + 1)) + (4 << L) - 1 + half_;  // that of 65535
    for (std::size_t j = 0; j < n; ++j) {
      const std::int32_t y = std::abs(sums[j]) >> shift;
      // From 2^(L + 1) on, L + 1 bits below the first one count, and each octave adds 2^(L + 1).
      // Before it, that is at most y.
      const std::int32_t high = static_cast<std::int32_t>(float_bits(y) >> (22 - L)) - origin;
      const std::int32_t m2 = std::max(high, std::min(y, kLinear));
      guesses[j] = lane(std::min(m2, last) ^ (sums[j] >> 31));
    }
  }

  /// Symbols, and masks of the raw bits.
  void encode(const Tap& tap, const Top* tops, const Lane* guesses, const Lane* scales,
              std::size_t n, std::uint8_t* symbols, Lane* raw_masks) const noexcept {
    Lanes above, shifted;
    subtract_steps(tap, tops, scales, n, above.data(), shifted.data());
    shift_out(n, shifted.data(), raw_masks);
    choose_symbols(tops, guesses, above.data(), shifted.data(), n, symbols, raw_masks);
  }

  /// Elements without their raw bits, and masks of those; false when one is no number of the
  /// format. Of an escape only the raw bits mean anything: it repeats its whole fraction.
  bool expect(const Tap& tap, const std::uint8_t* symbols, const Lane* guesses, const Lane* scales,
              std::size_t n, Top* tops, Lane* raw_masks) const noexcept {
    Lanes inside, octaves, negative;
    place(tap, symbols, guesses, scales, n, tops, inside.data(), negative.data());
    measure(inside.data(), n, octaves.data(), raw_masks);
    return join(symbols, octaves.data(), negative.data(), n, tops);
  }

  /// v of elements that later taps are guessed from.
  static void evaluate(const Top* tops, const KernelLanes& kernels, std::size_t n,
                       Lane* __restrict values) noexcept {
    const Lane* floors = kernels.floors;
    const Lane* caps = kernels.caps;
    for (std::size_t j = 0; j < n; ++j) {
      const Lane top = lane((tops[j] & 0x7fff) >> (L - 7));
      const Lane capped = lesser(top, lane((top & 127) | caps[j]));
      const Lane relative = lane(greater(capped, floors[j]) - floors[j]);
      values[j] = lane((relative + (126 << 7)) | (tops[j] & 0x8000));  // a float's upper half
    }
    for (std::size_t j = 0; j < n; j += 2) {
      const std::uint32_t pair = load_pair(values + j);
      store_pair(from_float_bits(pair << 16), from_float_bits(pair & 0xffff0000), values + j);
    }
  }

 private:
  /// Lattice position of a guess; masks: negative; the nearer neighbour lies below, so that
  /// differences are negated.
  struct Guess {
    explicit Guess(Lane signed_m2) noexcept
        : negative(lane(signed_m2 >> 15)),
          g(lane((signed_m2 ^ negative) >> 1)),
          folded(mask_of(lane((signed_m2 ^ negative) | (signed_m2 ^ negative) << 15) > 15)) {}
    Lane negative, g, folded;
  };

  /// As far from 0 as it makes a difference whatever C is.
  static Lane bounded(std::int32_t tau) noexcept {
    return lane(std::clamp(tau, -2 * kMaxKernelScale, 2 * kMaxKernelScale));
  }
  /// eT << L.
  Lane step(Lane tau, Lane scale) const noexcept {
    return lane(lesser(greater(lane(tau + scale), 1), most_step_) << L);
  }

  /// Positions above the step, of which a bounded part is to be shifted.
  void subtract_steps(const Tap& tap, const Top* tops, const Lane* scales, std::size_t n,
                      Lane* __restrict above, Lane* __restrict inside) const noexcept {
    const Lattice lattice = *this;
    const Lane tau = bounded(tap.tau);
    for (std::size_t j = 0; j < n; ++j) {
      above[j] = lane((tops[j] & 0x7fff) - lattice.step(tau, scales[j]));
      inside[j] = lesser(greater(above[j], 0), L << L);
    }
  }

  /// Up to L octaves above the step bits are shifted out: they are raw.
  static void shift_out(std::size_t n, Lane* __restrict inside,
                        Lane* __restrict raw_masks) noexcept {
    for (std::size_t j = 0; j < n; j += 2) {
      const std::uint32_t pair = load_pair(inside + j);
      const std::uint32_t low = ((pair & 0xffff) << (23 - L)) + kOneBits;
      const std::uint32_t high = ((pair & 0xffff0000) >> (L - 7)) + kOneBits;
      store_pair(from_float_bits(low), from_float_bits(high), inside + j);
      store_pair(raw_mask(low), raw_mask(high), raw_masks + j);
    }
  }

  void choose_symbols(const Top* tops, const Lane* guesses, const Lane* above, const Lane* shifted,
                      std::size_t n, std::uint8_t* __restrict symbols,
                      Lane* __restrict raw_masks) const noexcept {
    const Lane reach = reach_;
    const Top escape = static_cast<Top>(escape_);
    for (std::size_t j = 0; j < n; ++j) {
      const Guess guess(guesses[j]);
      const Lane is_near = lane(above[j] >> 15);
      // Below the step m = 0; more than L octaves above it, each octave adds 2^L positions.
      const Lane outside = lane(greater(above[j], L << L) - (L << L));
      const Lane m = lane((shifted[j] + outside) & ~is_near);
      const Lane cross = lane((lane(tops[j]) >> 15) ^ guess.negative);
      const Lane away = lane((m ^ cross) - guess.g);  // m ^ -1 is -1 - m
      const Lane delta = lane((away ^ guess.folded) - guess.folded);
      const Lane near = lane(2 * reach - 1 - 2 * (above[j] >> L) - cross);
      const Lane symbol = select(is_near, near, lane(delta + reach));
      const Lane most = lane(2 * reach + (14 & is_near));
      const Lane beyond = mask_of(static_cast<Top>(symbol) > static_cast<Top>(most));
      const Top symbol_or_all = static_cast<Top>(symbol | beyond);  // the escape is the largest
      symbols[j] = static_cast<std::uint8_t>(std::min(symbol_or_all, escape));
      raw_masks[j] = lane(raw_masks[j] | (beyond & kAllRaw));
    }
  }

  /// Elements but for the octaves that `inside` lies above 1, and masks of the negative ones.
  void place(const Tap& tap, const std::uint8_t* symbols, const Lane* guesses, const Lane* scales,
             std::size_t n, Top* __restrict tops, Lane* __restrict inside,
             Lane* __restrict negative) const noexcept {
    const Lattice lattice = *this;
    const Lane tau = bounded(tap.tau);
    const Lane reach = reach_;
    for (std::size_t j = 0; j < n; ++j) {
      const Guess guess(guesses[j]);
      const Lane symbol = symbols[j];
      const Lane near = lane(symbol - 2 * reach - 1);
      const Lane delta = lane(symbol - reach);
      const Lane far = lane(guess.g + (delta ^ guess.folded) - guess.folded);
      const Lane k = select(lane(near >> 15), far, lane(-(near & 1)));
      const Lane below = lane(k >> 15);
      const Lane m = lane(k ^ below);
      const Lane positive = greater(m, 1);
      const Lane z = greater(lane(near >> 1), 0);
      const Lane fall = lane(((z + 1) << L) & mask_of(m == 0));
      inside[j] = lesser(positive, 1 << L);
      tops[j] = static_cast<Top>(lattice.step(tau, scales[j]) + positive - inside[j] - fall);
      negative[j] = lane(guess.negative ^ below);
    }
  }

  /// log2 as a float's bits have it, with L fraction bits; masks of what is left open below them.
  static void measure(const Lane* inside, std::size_t n, Lane* __restrict octaves,
                      Lane* __restrict raw_masks) noexcept {
    for (std::size_t j = 0; j < n; j += 2) {
      const std::uint32_t pair = load_pair(inside + j);
      const std::uint32_t low = float_bits(pair & 0xffff);
      const std::uint32_t high = float_bits(pair >> 16);
      store_pair((low - kOneBits) >> (23 - L), (high - kOneBits) >> (23 - L), octaves + j);
      store_pair(raw_mask(low), raw_mask(high), raw_masks + j);
    }
  }

  bool join(const std::uint8_t* symbols, const Lane* octaves, const Lane* negative, std::size_t n,
            Top* __restrict tops) const noexcept {
    const Lane escape = escape_;
    Lane all = 0;
    for (std::size_t j = 0; j < n; ++j) {
      const Lane top = lane(tops[j] + octaves[j]);
      const Lane checked = lane(top & lane(symbols[j] - escape));  // 0 for an escape
      all = lane(all | checked);
      tops[j] = static_cast<Top>(top | (negative[j] & -32768));
    }
    return all >= 0;  // exponent and L fraction bits are 15 in all dtypes
  }

  static constexpr std::uint32_t kOneBits = std::uint32_t{127} << 23;  ///< of the float 1
  /// 2^r - 1 where a float's bits say that r = L - log2 is left open: the largest float below 2^r,
  /// truncated.
  static std::uint32_t raw_mask(std::uint32_t bits) noexcept {
    constexpr std::uint32_t kBelow = 2 * kOneBits + (std::uint32_t{L} << 23) - 1;
    return from_float_bits(kBelow - (bits & 0x7f800000));
  }

  Lane reach_;
  Lane escape_;
  Lane most_step_;
  std::int32_t half_;  ///< 1 where no low bits follow
};

}  // namespace gradwire::predict
