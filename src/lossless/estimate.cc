#include "lossless/estimate.h"

#include <algorithm>
#include <array>

#include "base/counted.h"
#include "base/simd/compact.h"
#include "base/simd/simd.h"
#include "lossless/side_info.h"
#include "stages/entropy/code_lengths.h"
#include "stages/entropy/information.h"
#include "stages/entropy/integer_array.h"
#include "stages/predict/residuals.h"
#include "stages/split/words.h"

namespace gradwire::lossless {

/// From the sample to the tensor.
struct Extent {
  std::uint64_t sampled;
  std::uint64_t elements;
  std::uint64_t whole(std::uint64_t bits) const noexcept {
    return elements / sampled * bits + elements % sampled * bits / sampled;
  }
};

namespace {

constexpr unsigned kPlainWindow = 14;  ///< with zero and escape: 16 symbols, the fastest code
constexpr unsigned kWideWindow = 62;
constexpr std::uint64_t kSmallElements = 8192;  ///< below, the window of prebuilt tables
constexpr std::uint64_t kPairTableBits = 1100;

/// The smallest window whose next residual would not pay for its place in the table.
unsigned wide_window(const ResidualCounts& residuals, std::uint64_t escape_bits,
                     unsigned sign_factor) {
  unsigned size = 1;
  Window window = residuals.best_window(size);
  while (size < kWideWindow) {
    const unsigned step = size + 4 <= kWideWindow ? 4 : kWideWindow - size;
    const Window wider = residuals.best_window(size + step);
    if ((window.outside - wider.outside) * escape_bits <= std::uint64_t{4} * step * sign_factor)
      break;
    size += step;
    window = wider;
  }
  // Where it costs next to nothing, symbols have five bits: pairs of them are then coded at once.
  const unsigned five_bits = (32 - 2) / sign_factor;
  if (size <= five_bits) return size;
  const std::uint64_t more = residuals.best_window(five_bits).outside - window.outside;
  return more * escape_bits <= residuals.coded() / 128 ? five_bits : size;
}

std::uint64_t huffman_payload(std::span<const std::uint32_t> counts) {
  std::array<std::uint64_t, entropy::kMaxSymbols> weights;
  std::copy(counts.begin(), counts.end(), weights.begin());
  const entropy::Values lengths =
      entropy::quick_code_lengths(std::span(weights).first(counts.size()));
  std::uint64_t bits = 0;
  for (std::size_t s = 0; s < counts.size(); ++s) bits += weights[s] * lengths[s];
  return bits;
}

/// Counts of a sequence's symbols, and of its pairs where a table may pair them.
struct SequenceCounts {
  std::span<const std::uint32_t> single;
  std::span<const std::uint32_t> pairs;

  /// What the coder of the options would take, tables included.
  std::uint64_t bits(Coder coder, const Extent& extent) const {
    const std::uint64_t alphabet = single.size();
    const std::uint64_t information =
        extent.whole(entropy::information_bits(single)) + 12 * alphabet;
    if (coder == Coder::ans) return information;
    const std::uint64_t huffman = huffman_bits(information - 12 * alphabet, extent);
    // The automatic coder takes ans where it saves much; raw bits make its rule a little stricter.
    const bool ans = coder == Coder::automatic && information * 16 < huffman * 15;
    return ans ? information : huffman;
  }

 private:
  std::uint64_t huffman_bits(std::uint64_t information, const Extent& extent) const {
    const std::uint64_t table = 4 * single.size();
    std::uint64_t joint = UINT64_MAX;
    if (!pairs.empty()) {
      const std::uint64_t bits = entropy::information_bits(pairs);
      joint = extent.whole(bits + bits / 128) + kPairTableBits;
      if (joint <= information + table) return joint;  // no code is below its information
    }
    return std::min(joint, extent.whole(huffman_payload(single)) + table);
  }
};

/// Symbols of all residuals under the plan's window, in the order of the alphabet.
std::vector<std::uint32_t> count_symbols(const ResidualCounts& residuals, const Plan& plan) {
  const ScaledParameters& p = plan.header.scaled;
  std::vector<std::uint32_t> counts(p.alphabet(), 0);
  const unsigned factor = p.sign_factor();
  std::uint64_t inside = 0;
  for (unsigned s = 0; s < p.window * factor; ++s) {
    counts[s] = residuals(std::int64_t{plan.base} + s / factor, s % factor);
    inside += counts[s];
  }
  if (p.has_zero) counts[p.zero_symbol()] = residuals.zeros();
  counts[p.escape_symbol()] = static_cast<std::uint32_t>(residuals.coded() - inside);
  return counts;
}

/// Turns places into symbols under a plan's window; zeros have theirs in any case.
template <typename Word>
class PlaceSymbols {
 public:
  PlaceSymbols(const Plan& plan, std::int32_t half)
      : first_(static_cast<Word>(2 * (plan.base + half))),
        limit_(static_cast<Word>(plan.header.scaled.zero_symbol())),
        zero_(static_cast<Word>(4 * half)),
        has_flips_(plan.header.scaled.sign_factor() == 2) {}

  void operator()(const Word* places, std::size_t n, std::uint8_t* __restrict symbols) const {
    const PlaceSymbols code = *this;  // not reached by what is written
    const int shift = has_flips_ ? 0 : 1;
    for (std::size_t i = 0; i < n; ++i) {
      const auto at = static_cast<Word>(static_cast<Word>(places[i] - code.first_) >> shift);
      const auto symbol = static_cast<Word>(at < code.limit_ ? at : code.limit_ + 1);
      symbols[i] = static_cast<std::uint8_t>(places[i] == code.zero_ ? code.limit_ : symbol);
    }
  }

 private:
  Word first_, limit_, zero_;
  bool has_flips_;  ///< else every other place is used
};

std::vector<std::uint32_t> count_pairs(std::span<const std::uint8_t> symbols) {
  std::vector<std::uint32_t> pairs(256, 0);
  for (std::size_t i = 0; i + 2 <= symbols.size(); i += 2)
    ++pairs[static_cast<std::uint8_t>(symbols[i] | symbols[i + 1] << 4)];
  return pairs;
}

std::vector<std::uint32_t> count_values(std::span<const std::uint8_t> symbols, unsigned alphabet) {
  std::vector<std::uint32_t> counts(alphabet, 0);
  for (const std::uint8_t symbol : symbols) ++counts[symbol];
  return counts;
}

}  // namespace

/// Fills counts_ and open_bits_, unless they are there from another plan that cuts fractions alike.
template <typename Word>
void Estimator<Word>::count_fractions(const ScaledParameters& p) {
  const unsigned dropped = float_format(dtype_).fraction_bits - p.kept;
  const CountShape shape{p.rest_bits(), p.low_count};
  const std::array<unsigned, 3> cut{dropped, p.rest_bits(), p.low_count};
  if (cut == cut_) return;
  cut_ = cut;
  const Word mask = split::low_mask<Word>(p.rest_bits());
  const std::vector<Word>& words = sample_.words;
  counts_.assign(words.size(), 0);
  open_bits_ = 0;
  for (std::size_t i = 0; i < words.size(); ++i) {
    if (words[i] == 0) continue;
    const unsigned v = count_of(static_cast<Word>(words[i] >> dropped) & mask, shape);
    counts_[i] = static_cast<std::uint8_t>(v);
    open_bits_ += open_bits(v, shape);
  }
}

/// Collects run k behind the `at` elements collected so far; elements of dead lines are left out.
template <typename Word>
std::size_t Estimator<Word>::collect_run(const Plan& plan, std::size_t k, const Word* words,
                                         std::size_t at) {
  const ScaledParameters& p = plan.header.scaled;
  const auto [first, n] = sample_.runs[k];
  const predict::ScaledRun run{float_format(dtype_), &p, &plan.grid, 0, first, n};
  predict::collect_residuals(run, words, places_.data() + at);
  if (p.counted)
    std::copy_n(counts_.data() + (words - sample_.words.data()), n, fractions_.data() + at);
  if (!has_dead(plan.grid)) return n;
  mark_live(plan.grid, p, first, n, flags_);
  if (p.counted) compact(fractions_.data() + at, flags_, fractions_.data() + at);
  compact(places_.data() + at, flags_, places_.data() + at);
  return flags_.count();
}

/// Places and counts of the plan's coded elements. Returns the bits of a flag map of their zeros,
/// if the plan has one.
template <typename Word>
std::uint64_t Estimator<Word>::collect(const Plan& plan) {
  places_.resize(sample_.words.size());
  fractions_.resize(sample_.words.size());
  if (plan.header.scaled.counted) count_fractions(plan.header.scaled);
  std::size_t at = 0;
  const Word* words = sample_.words.data();
  for (std::size_t k = 0; k < sample_.runs.size(); ++k) {
    at += collect_run(plan, k, words, at);
    words += sample_.runs[k].n;
  }
  places_.resize(at);
  fractions_.resize(at);
  half_ = predict::residual_half(float_format(dtype_), plan.header.scaled);
  residuals_.count(std::span<const Word>(places_), half_);
  if (!plan.map_zeros || residuals_.zeros() == 0) return 0;
  flags_.mark_unequal(std::span<const Word>(places_), static_cast<Word>(4 * half_));
  flags_.invert();
  Bytes out;
  ByteWriter writer(out);
  entropy::write_flags(flags_, writer);
  return 8 * out.size();
}

/// The sequence that pairs are taken from: symbols of the plan's coded elements, with joint each
/// followed by its count.
template <typename Word>
std::span<const std::uint8_t> Estimator<Word>::neighbours(const Plan& plan) {
  const ScaledParameters& p = plan.header.scaled;
  const std::size_t n = places_.size();
  symbols_.resize(n);
  const PlaceSymbols<Word> code(plan, half_);
  simd::dispatch([&] { code(places_.data(), n, symbols_.data()); });
  const bool all_coded = p.has_zero || residuals_.zeros() == 0;
  if (!p.joint && all_coded) return symbols_;
  joint_.resize(2 * n + 2);
  std::size_t end = 0;
  for (std::size_t i = 0; i < n; ++i) {
    joint_[end] = symbols_[i];
    joint_[end + 1] = fractions_[i];
    const bool coded = all_coded || symbols_[i] != p.zero_symbol();
    end += coded ? (p.joint ? 2u : 1u) : 0u;
  }
  return std::span(joint_).first(end);
}

/// Bits of the symbols, and of the counts if there are any.
template <typename Word>
std::uint64_t Estimator<Word>::symbol_bits(const Plan& plan, const Extent& extent) {
  const ScaledParameters& p = plan.header.scaled;
  const bool pairs = options_.pairs && options_.coder != Coder::ans;
  if (p.joint) {
    const auto sequence = neighbours(plan);
    return SequenceCounts{count_values(sequence, kCountAlphabet), count_pairs(sequence)}.bits(
        options_.coder, extent);
  }
  const std::vector<std::uint32_t> single = count_symbols(residuals_, plan);
  std::vector<std::uint32_t> joint;
  if (pairs && p.alphabet() <= 16) joint = count_pairs(neighbours(plan));
  const std::uint64_t bits = SequenceCounts{single, joint}.bits(options_.coder, extent);
  if (!p.counted) return bits;
  std::vector<std::uint8_t> counts;
  for (std::size_t i = 0; i < places_.size(); ++i) {
    if (static_cast<std::int64_t>(places_[i]) != 4 * half_) counts.push_back(fractions_[i]);
  }
  return bits +
         SequenceCounts{count_values(counts, kCountAlphabet), {}}.bits(options_.coder, extent);
}

/// Returns how many of the elements collected are escapes.
template <typename Word>
std::uint64_t Estimator<Word>::fit_window(Plan& plan) const {
  ScaledParameters& p = plan.header.scaled;
  const std::uint64_t escape_bits = 8 * predict::escape_bytes(float_format(dtype_), p);
  const bool plain = p.sign_mode == SignMode::raw && p.step_log2 == 0;
  const bool small = plan.header.elements < kSmallElements || options_.tables == Tables::fixed;
  // ans without pairs is as fast for more symbols, and an escape costs it a byte as well.
  const bool alone = options_.coder == Coder::ans && !options_.pairs;
  const bool prebuilt = (plain && !alone) || (small && p.step_log2 == 0);
  p.window = prebuilt ? kPlainWindow : wide_window(residuals_, escape_bits + 6, p.sign_factor());
  const Window window = residuals_.best_window(p.window);
  plan.base = window.first;
  return window.outside;
}

template <typename Word>
void Estimator<Word>::fit(Plan& plan) {
  collect(plan);
  fit_window(plan);
}

template <typename Word>
std::uint64_t Estimator<Word>::operator()(Plan& plan, std::size_t side_bytes) {
  const ScaledParameters& p = plan.header.scaled;
  const std::uint64_t map_bits = collect(plan);
  const std::uint64_t escapes = fit_window(plan);
  const std::uint64_t escape_bits = 8 * predict::escape_bytes(float_format(dtype_), p);
  std::uint64_t bits = escapes * escape_bits + map_bits;
  if (p.counted) {
    bits += open_bits_ + (p.sign_mode == SignMode::raw ? residuals_.coded() : 0);
  } else {
    bits += residuals_.coded() * p.record_bits();
  }
  const Extent extent{sample_.words.size(), plan.header.elements};
  return symbol_bits(plan, extent) + extent.whole(bits) + 8 * side_bytes;
}

template class Estimator<std::uint16_t>;
template class Estimator<std::uint32_t>;
template class Estimator<std::uint64_t>;

}  // namespace gradwire::lossless
