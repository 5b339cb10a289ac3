// What coding and restoring kernels share: their order, guesses, low bits.
// In: a run.
// Out: blocks of kernels, tap after tap.
// Assumes: as kernels.h.
#pragma once

#include <algorithm>
#include <cstring>

#include "base/counted.h"
#include "stages/predict/conv/lattice.h"
#include "stages/predict/conv/turned.h"
#include "stages/predict/lane_sums.h"

namespace gradwire::predict {

/// Kernels that go through a tap together: what is known of them stays in L1.
inline constexpr std::size_t kKernelBlock = kLatticeBlock;
/// Loops go through as many elements at a time, so those of a tap are followed by room for the
/// rest.
inline constexpr std::size_t kAtOnce = 32;
constexpr std::size_t with_room(std::size_t n) noexcept {
  return (n + kAtOnce - 1) / kAtOnce * kAtOnce;
}

/// Chunks with taps side by side, kernel after kernel, and tap after tap.
class Layout {
 public:
  Layout(const KernelParameters& parameters, std::size_t n)
      : taps(static_cast<std::size_t>(parameters.taps)),
        kernels(n / taps),
        stride(with_room(kernels)),
        inner_(static_cast<std::size_t>(parameters.inner)) {}

  /// Elements of a chunk, tap after tap.
  template <typename Element>
  void turn(const Element* from, Element* to) const {
    if (inner_ == 1) return turn_taps(from, taps, kernels, stride, to);
    for_each_distant([&](std::size_t place, std::size_t turned) { to[turned] = from[place]; });
  }
  /// And back.
  template <typename Element>
  void turn_back(const Element* from, Element* to) const {
    if (inner_ == 1) return predict::turn_back(from, taps, kernels, stride, to);
    for_each_distant([&](std::size_t place, std::size_t turned) { to[place] = from[turned]; });
  }

  std::size_t room() const noexcept { return taps * stride; }

  const std::size_t taps;
  const std::size_t kernels;
  const std::size_t stride;  ///< from a tap of a kernel to the next

 private:
  /// function(place in the chunk, place tap after tap) where taps lie apart.
  template <typename Function>
  void for_each_distant(const Function& function) const {
    for (std::size_t first = 0; first < kernels; first += inner_) {
      for (std::size_t t = 0; t < taps; ++t) {
        for (std::size_t i = 0; i < inner_; ++i)
          function(first * taps + t * inner_ + i, t * stride + first + i);
      }
    }
  }

  std::size_t inner_;
};

/// X of kernels first .. first + n for a tap, from the values of the taps before it.
inline void sum_guess(const Tap& tap, const Lane* values, const Layout& layout, std::size_t first,
                      std::size_t n, std::int32_t* sums) {
  sum_lanes(tap.coefficients.data(), tap.coefficients.size(), values + first, layout.stride, n,
            sums);
}

template <typename Word>
KernelLanes prepare(const KernelRun& run, const Layout& layout, KernelScratch<Word>& scratch) {
  const std::size_t room = layout.room();
  if (scratch.values.size() < room) scratch.values.resize(room);
  if (scratch.kernels.size() < 3 * layout.stride) scratch.kernels.resize(3 * layout.stride);
  if (run.mask != nullptr) {
    if (scratch.live.size() < room) scratch.live.resize(room);
    layout.turn(run.mask, scratch.live.data());
  }
  Lane* kernels = scratch.kernels.data();
  return {kernels, kernels + layout.stride, kernels + 2 * layout.stride};
}

/// Flags of elements that are coded, tap after tap, from a place on; null: all are.
template <typename Word>
const std::uint8_t* live_from(const KernelScratch<Word>& scratch, const KernelRun& run,
                              std::size_t at) {
  return run.mask == nullptr ? nullptr : scratch.live.data() + at;
}

/// Zeros what was found for elements that are not coded.
template <typename Value>
void clear_dead(const std::uint8_t* live, std::size_t n, Value* __restrict values) noexcept {
  for (std::size_t j = 0; j < n; ++j) values[j] = live[j] != 0 ? values[j] : Value{0};
}

/// Calls function(place) for the escapes of a block, which are rare; stops when it returns false.
template <typename Function>
bool for_each_escape(const std::uint8_t* symbols, std::uint8_t escape, std::size_t n,
                     const Function& function) {
  const std::uint8_t* end = symbols + n;
  for (const std::uint8_t* at = symbols; at != end; ++at) {
    at = static_cast<const std::uint8_t*>(
        std::memchr(at, escape, static_cast<std::size_t>(end - at)));
    if (at == nullptr) return true;
    if (!function(static_cast<std::size_t>(at - symbols))) return false;
  }
  return true;
}

/// Calls function(t, first, n) for blocks of kernels, tap after tap; stops when it returns false.
template <typename Function>
bool for_each_block(const Layout& layout, const Function& function) {
  for (std::size_t t = 0; t < layout.taps; ++t) {
    for (std::size_t first = 0; first < layout.kernels; first += kKernelBlock) {
      if (!function(t, first, std::min(kKernelBlock, layout.kernels - first))) return false;
    }
  }
  return true;
}

/// Sign, exponent and the top L fraction bits.
template <typename Word>
constexpr Top top_of(Word word) noexcept {
  return static_cast<Top>(word >> (8 * (sizeof(Word) - sizeof(Top))));
}

/// Low bits of words (docs/spec/format.md 6.5): records, or raw bits and their count.
class LowBits {
 public:
  explicit LowBits(const KernelRun& run)
      : bits(run.parameters->kept - kernel_fraction(run.dtype)),
        counted(run.parameters->counted),
        dropped(float_format(run.dtype).fraction_bits - run.parameters->kept),
        fraction_bits_(float_format(run.dtype).fraction_bits),
        code_({bits, run.parameters->low_count}) {}

  /// Notes those of a word; returns the count, or 0.
  template <typename Word>
  std::uint8_t put(Word word, Word& record, BitWriter& raw) const noexcept {
    record = static_cast<Word>((word >> dropped) & ((Word{1} << bits) - 1));
    return counted ? static_cast<std::uint8_t>(put_counted(record, code_, raw)) : std::uint8_t{0};
  }
  /// False for a count that asks for more bits than there are.
  template <typename Word>
  bool get(const KernelInput<Word>& input, std::size_t k, SlackBitReader& raw,
           Word& low) const noexcept {
    std::uint64_t record = 0;
    if (!counted) {
      record = input.low[k];
    } else if (!get_counted(input.second[k], code_, raw, record)) {
      return false;
    }
    low = static_cast<Word>(record << dropped);
    return true;
  }

  /// Mask of the fraction bits that are coded: an escape's are those of its record.
  template <typename Word>
  Word repeated() const noexcept {
    return static_cast<Word>((Word{1} << fraction_bits_) - (Word{1} << dropped));
  }

  const unsigned bits;
  const bool counted;
  const unsigned dropped;

 private:
  unsigned fraction_bits_;
  CountCode code_;
};

}  // namespace gradwire::predict
