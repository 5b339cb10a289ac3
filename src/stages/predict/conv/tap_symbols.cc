#include "stages/predict/conv/tap_symbols.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "base/match.h"
#include "base/simd/simd.h"
#include "stages/predict/conv/turned.h"
#include "stages/predict/conv/turned_nines.h"

namespace gradwire::predict {
namespace {

using Octet = std::uint8_t;

constexpr std::size_t kMostTaps = 64;

/// A plain symbol is twice the residual, from -kHalf to kHalf + 1, and the sign.
constexpr std::int32_t kHalf = 31;
constexpr Octet kNothing = 2 * kHalf;  ///< a residual of 0 and a plus
/// What leaves nothing to the next tap differs from it in the highest bit.
constexpr Octet kZero = 128 + kNothing;

/// Twice the half of a plain symbol's residual, rounded up, and kHalf - 1.
Octet carried(Octet plain) noexcept { return plain >> 1 & kNothing; }

/// Codes of a run.
struct Codes {
  explicit Codes(const ScaledRun& run) noexcept
      : offset(static_cast<Octet>(2 * run.base + kHalf + 1)),
        zero(static_cast<Octet>(run.parameters->zero_symbol())),
        escape(static_cast<Octet>(run.parameters->escape_symbol())) {}

  /// The symbol of an element, given its own plain one and what the tap before left.
  Octet symbol(Octet own, Octet before) const noexcept {
    const auto coded = static_cast<Octet>((own ^ (before & 1)) - carried(before) - offset);
    const Octet some = coded < zero ? coded : escape;
    return own == kZero ? zero : some;
  }

  Octet offset, zero, escape;
};

/// Plain symbols become those of the run, block after block.
class Follower {
  static constexpr std::size_t kBlock = 1024;

 public:
  explicit Follower(const ScaledRun& run)
      : codes_(run), taps_(static_cast<std::size_t>(run.parameters->taps)) {
    kernels_.fill(0xff);
    for (std::size_t j = 0; j < kernels_.size(); j += taps_) kernels_[j] = 0;
    plain_[0] = kNothing;
  }

  void follow(const ScaledRun& run, const Octet* tops, std::size_t word_bytes, Octet* symbols) {
    for (std::size_t at = 0; at < run.n; at += kBlock) {
      const std::size_t n = std::min(run.n - at, kBlock);
      inside_ = kernels_.data() + (run.first + at) % taps_;
      std::copy_n(symbols + at, n, plain_.data() + 1);
      put_symbols(codes_, plain_.data(), inside_, n, symbols + at);
      mend(tops + at * word_bytes, word_bytes, n, symbols + at);
      plain_[0] = plain_[n];
    }
  }

 private:
  /// What an element leaves to the next one, which may be in another kernel.
  static Octet left(Octet plain, Octet inside) noexcept {
    return static_cast<Octet>(((plain ^ kNothing) & inside) ^ kNothing);
  }

  /// What follows an escape is mended after: the loop takes all to fit.
  static void put_symbols(const Codes codes, const Octet* __restrict plain,
                          const Octet* __restrict inside, std::size_t n,
                          Octet* __restrict symbols) noexcept {
    for (std::size_t j = 0; j < n; ++j)
      symbols[j] = codes.symbol(plain[j + 1], left(plain[j], inside[j]));
  }

  /// An escape leaves no residual, but its sign.
  void mend(const Octet* tops, std::size_t word_bytes, std::size_t n, Octet* symbols) noexcept {
    for (std::size_t j = 0; j < n; ++j) {
      const auto* at = static_cast<const Octet*>(std::memchr(symbols + j, codes_.escape, n - j));
      if (at == nullptr) return;
      // The next one may become an escape, and then changes the one behind it.
      for (j = static_cast<std::size_t>(at - symbols); symbols[j] == codes_.escape; ++j) {
        plain_[j + 1] = static_cast<Octet>(kNothing + (tops[j * word_bytes] >> 7));
        if (j + 1 == n) return;
        symbols[j + 1] = codes_.symbol(plain_[j + 2], left(plain_[j + 1], inside_[j + 1]));
      }
    }
  }

  Codes codes_;
  std::size_t taps_;
  const Octet* inside_ = nullptr;                  ///< of the block: 0 where a kernel begins
  std::array<Octet, kBlock + kMostTaps> kernels_;  ///< that of every block
  std::array<Octet, kBlock + 1> plain_;            ///< of element j at j + 1
};

/// Symbols of a run become plain ones, 64 kernels side by side.
class Undoer {
  static constexpr std::size_t kKernels = TurnedNines::kKernels;

 public:
  explicit Undoer(const ScaledRun& run)
      : codes_(run), taps_(static_cast<std::size_t>(run.parameters->taps)) {}

  void undo(const ScaledRun& run, const Octet* symbols, const Octet* escapes, Octet* plain) {
    const unsigned bytes = escape_bytes(run.format, *run.parameters);
    // What lies before the run left nothing.
    auto missing = static_cast<std::size_t>(run.first % taps_);
    std::fill_n(kernels_.data(), missing, kZero);
    for (std::size_t at = 0; at < run.n; missing = 0) {
      const std::size_t n = std::min(run.n - at, kKernels * taps_ - missing);
      Octet* const own = kernels_.data() + missing;
      put_terms(codes_, symbols + at, n, own);
      for_each_match(symbols + at, n, codes_.escape, [&](std::size_t j) {
        own[j] |= *escapes & 1;
        escapes += bytes;
      });
      undo_kernels();
      std::copy_n(own, n, plain + at);
      at += n;
    }
  }

 private:
  /// Plain symbols, but for what the taps before left.
  static void put_terms(const Codes codes, const Octet* __restrict symbols, std::size_t n,
                        Octet* __restrict terms) noexcept {
    for (std::size_t j = 0; j < n; ++j)
      terms[j] = symbols[j] < codes.zero ? static_cast<Octet>(symbols[j] + codes.offset) : kZero;
  }

  void undo_kernels() noexcept {
    if (taps_ == TurnedNines::kTaps) {
      TurnedNines::turn(kernels_.data(), turned_.data());
      add_left(TurnedNines::kStride);
      TurnedNines::turn_back(turned_.data(), kernels_.data());
    } else {
      turn_taps(kernels_.data(), taps_, kKernels, kKernels, turned_.data());
      add_left(kKernels);
      turn_back(turned_.data(), taps_, kKernels, kKernels, kernels_.data());
    }
  }

  void add_left(std::size_t stride) noexcept {
    std::array<Octet, kKernels> left;
    left.fill(kNothing);
    for (std::size_t t = 0; t < taps_; ++t) add_left(left.data(), turned_.data() + t * stride);
  }
  static void add_left(Octet* __restrict left, Octet* __restrict tap) noexcept {
    for (std::size_t k = 0; k < kKernels; ++k) {
      const Octet term = tap[k], before = left[k];
      const auto plain = static_cast<Octet>((term + carried(before)) ^ (before & 1));
      tap[k] = left[k] = static_cast<std::int8_t>(term) < 0 ? term : plain;
    }
  }

  Codes codes_;
  std::size_t taps_;
  std::array<Octet, kKernels * kMostTaps> kernels_{};
  std::array<Octet, std::max(kKernels* kMostTaps, TurnedNines::kRoom)> turned_;
};

}  // namespace

/// Half of the last residual, rounded up, is added to each, so that none is over twice the largest
/// that a symbol stands for.
bool has_plain_symbols(const ScaledRun& run) noexcept {
  static_assert(2 * kPlainTapReach == kHalf + 1);
  const ScaledParameters& p = *run.parameters;
  return p.inner == 1 && p.taps <= kMostTaps && run.base >= -kPlainTapReach &&
         run.base + static_cast<std::int32_t>(p.window) - 1 <= kPlainTapReach;
}

PlainRun::PlainRun(const ScaledRun& taps) noexcept : parameters(*taps.parameters), run(taps) {
  parameters.window = kZero / 2;
  run.parameters = &parameters;
  run.base = -kHalf;
}

void follow_taps(const ScaledRun& run, const std::uint8_t* tops, std::size_t word_bytes,
                 std::uint8_t* symbols) {
  simd::dispatch([&] { Follower(run).follow(run, tops, word_bytes, symbols); });
}

void undo_taps(const ScaledRun& run, const std::uint8_t* symbols, const std::uint8_t* escapes,
               std::uint8_t* plain) {
  simd::dispatch([&] { Undoer(run).undo(run, symbols, escapes, plain); });
}

}  // namespace gradwire::predict
