#include "lossless/scaled/estimate.h"

#include <algorithm>
#include <array>
#include <bit>
#include <numeric>

#include "base/counted.h"
#include "base/simd/compact.h"
#include "base/simd/count_in_turn.h"
#include "base/simd/simd.h"
#include "lossless/scaled/side_info.h"
#include "stages/entropy/code_lengths.h"
#include "stages/entropy/information.h"
#include "stages/entropy/integer_array.h"
#include "stages/predict/conv/tap_symbols.h"
#include "stages/predict/residuals.h"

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
std::vector<std::uint32_t> count_symbols(const ResidualCounts& residuals, std::size_t zeros,
                                         const Plan& plan) {
  const ScaledParameters& p = plan.header.scaled;
  std::vector<std::uint32_t> counts(p.alphabet(), 0);
  const unsigned factor = p.sign_factor();
  std::uint64_t inside = 0;
  for (unsigned s = 0; s < p.window * factor; ++s) {
    counts[s] = residuals(std::int64_t{plan.base} + s / factor, s % factor);
    inside += counts[s];
  }
  if (p.has_zero) counts[p.zero_symbol()] = static_cast<std::uint32_t>(zeros);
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
  std::array<std::array<std::uint32_t, 256>, 2> tables{};
  count_in_turn(
      symbols.size() / 2,
      [=](std::size_t i) {
        return static_cast<std::uint8_t>(symbols[2 * i] | symbols[2 * i + 1] << 4);
      },
      tables);
  std::vector<std::uint32_t> pairs(256);
  std::ranges::transform(tables[0], tables[1], pairs.begin(), std::plus<>());
  return pairs;
}

std::vector<std::uint32_t> count_values(std::span<const std::uint8_t> symbols) {
  std::array<std::array<std::uint32_t, kCountAlphabet>, 4> tables{};
  count_in_turn(symbols.size(), [=](std::size_t i) { return symbols[i]; }, tables);
  std::vector<std::uint32_t> counts(kCountAlphabet);
  for (const auto& table : tables)
    std::ranges::transform(table, counts, counts.begin(), std::plus<>());
  return counts;
}

/// Counts both symbols of each pair.
std::vector<std::uint32_t> count_members(std::span<const std::uint32_t> pairs) {
  std::vector<std::uint32_t> counts(kCountAlphabet);
  for (std::size_t second = 0; second < kCountAlphabet; ++second) {
    const auto row = pairs.subspan(second * kCountAlphabet, kCountAlphabet);
    std::ranges::transform(row, counts, counts.begin(), std::plus<>());
    counts[second] += std::accumulate(row.begin(), row.end(), std::uint32_t{0});
  }
  return counts;
}

/// Writes count_of() for each word of f16 or f32, and returns the open bits of the nonzero ones.
template <typename Word>
std::uint32_t count_each(std::span<const Word> words, unsigned dropped, CountShape shape,
                         std::uint8_t* __restrict counts) noexcept {
  const auto rest = static_cast<std::int32_t>(shape.rest);
  const auto lo = static_cast<std::int32_t>(shape.lo);
  std::int32_t bits = 0;
  for (std::size_t i = 0; i < words.size(); ++i) {
    // A float's exponent tells the place of the lowest set bit, in a way that vectorizes.
    const std::uint32_t ended = static_cast<std::uint32_t>(words[i] >> dropped) | 1U << shape.rest;
    const auto lowest = static_cast<float>(static_cast<std::int32_t>(ended & -ended));
    const std::int32_t significant = rest + 127 - (std::bit_cast<std::int32_t>(lowest) >> 23);
    const std::int32_t v = std::clamp(significant - lo, 0, 15);
    const std::int32_t open = v == 15 ? rest : lo + std::max(v - 1, 0);
    counts[i] = static_cast<std::uint8_t>(v);
    bits += open & -static_cast<std::int32_t>(words[i] != 0);
  }
  return static_cast<std::uint32_t>(bits);
}

}  // namespace

void prefer_plain_taps(const ResidualCounts& residuals, std::uint64_t escape_bits, Window& window,
                       unsigned& size) {
  constexpr std::int32_t kReach = predict::kPlainTapReach;
  const std::int32_t plain_size = std::min(static_cast<std::int32_t>(size), 2 * kReach + 1);
  const Window plain =
      residuals.window_at(std::clamp(window.first, -kReach, kReach + 1 - plain_size), plain_size);
  if ((plain.outside - window.outside) * escape_bits > residuals.coded() / 32) return;
  window = plain;
  size = plain_size;
}

/// Fills counts_ and open_bits_, unless they are there from another plan that cuts fractions alike.
template <typename Word>
void Estimator<Word>::count_fractions(const ScaledParameters& p) {
  const unsigned dropped = float_format(dtype_).fraction_bits - p.kept;
  const CountShape shape{p.rest_bits(), p.low_count};
  const std::array<unsigned, 3> cut{dropped, p.rest_bits(), p.low_count};
  if (cut == cut_) return;
  cut_ = cut;
  counts_.resize(sample_.words.size());
  open_bits_ = simd::dispatch(
      [&] { return count_each<Word>(sample_.words, dropped, shape, counts_.data()); });
}

template <typename Word>
void Estimator<Word>::collect(const Plan& plan) {
  const ScaledParameters& p = plan.header.scaled;
  if (p.counted) count_fractions(p);
  if (predictor_ == std::tie(p.sign_mode, p.step_log2, p.kept, plan.scales)) return;
  predictor_.emplace(p.sign_mode, p.step_log2, p.kept, plan.scales);
  places_.resize(sample_.words.size());
  std::size_t at = 0;
  for (const auto [first, n] : sample_.runs) {
    const predict::ScaledRun run{float_format(dtype_), &p, &plan.grid, 0, first, n};
    predict::collect_residuals(run, &sample_.words[at], &places_[at]);
    at += n;
  }
  half_ = predict::residual_half(float_format(dtype_), p);
  if (sample_.nonzero.is_full()) return residuals_.count<Word>(places_, half_);
  nonzero_places_.resize(sample_.nonzero.count() + kCompactRoom);
  compact(places_.data(), sample_.nonzero, nonzero_places_.data());
  residuals_.count<Word>(std::span(nonzero_places_).first(sample_.nonzero.count()), half_);
}

/// Flags the elements of the sample that lie in no dead line.
template <typename Word>
const Bitmap& Estimator<Word>::live(const Plan& plan) {
  std::optional<Bitmap>& live = live_[has_dead(plan.grid)];
  if (live) return *live;
  live.emplace().fill(sample_.words.size());
  if (!has_dead(plan.grid)) return *live;
  Bytes flags(sample_.words.size());
  std::size_t at = 0;
  for (const auto [first, n] : sample_.runs) {
    mark_live(plan.grid, plan.header.scaled, first, n, *live);
    live->unpack(&flags[at]);
    at += n;
  }
  live->mark_unequal<std::uint8_t>(flags, 0);
  return *live;
}

/// Returns the bits of the flag map of the sample's zeros, if the plan has one.
template <typename Word>
std::uint64_t Estimator<Word>::flag_map_bits(const Plan& plan) {
  if (!plan.map_zeros || live(plan).count() == sample_.nonzero.count()) return 0;
  std::optional<std::uint64_t>& bits = flag_map_bits_[has_dead(plan.grid)];
  if (bits) return *bits;
  Bitmap zeros;
  compact(sample_.nonzero, live(plan), zeros);
  zeros.invert();
  Bytes out;
  ByteWriter writer(out);
  entropy::write_flags(zeros, writer);
  return bits.emplace(8 * out.size());
}

/// The sequence that pairs are taken from: symbols of the plan's coded elements, with joint each
/// followed by its count.
template <typename Word>
std::span<const std::uint8_t> Estimator<Word>::neighbours(const Plan& plan) {
  const ScaledParameters& p = plan.header.scaled;
  const Bitmap& coded = p.has_zero ? live(plan) : sample_.nonzero;
  const std::size_t n = coded.count();
  symbols_.resize(places_.size());
  const PlaceSymbols<Word> code(plan, half_);
  simd::dispatch([&] { code(places_.data(), places_.size(), symbols_.data()); });
  if (!coded.is_full()) compact(symbols_.data(), coded, symbols_.data());
  if (!p.joint) return std::span(symbols_).first(n);
  Bytes counts(counts_.size());
  compact(counts_.data(), coded, counts.data());
  joint_.resize(2 * n);
  simd::dispatch([n, symbols = symbols_.data(), seconds = counts.data(), both = joint_.data()] {
    for (std::size_t i = 0; i < n; ++i) {
      both[2 * i] = symbols[i];
      both[2 * i + 1] = seconds[i];
    }
  });
  return joint_;
}

/// Bits of the symbols, and of the counts if there are any.
template <typename Word>
std::uint64_t Estimator<Word>::symbol_bits(const Plan& plan, const Extent& extent) {
  const ScaledParameters& p = plan.header.scaled;
  const bool pairs = options_.pairs && options_.coder != Coder::ans;
  if (p.joint) {
    const std::vector<std::uint32_t> joint = count_pairs(neighbours(plan));
    return SequenceCounts{count_members(joint), joint}.bits(options_.coder, extent);
  }
  const std::size_t zeros = p.has_zero ? live(plan).count() - residuals_.coded() : 0;
  const std::vector<std::uint32_t> single = count_symbols(residuals_, zeros, plan);
  std::vector<std::uint32_t> joint;
  if (pairs && p.alphabet() <= 16) joint = count_pairs(neighbours(plan));
  const std::uint64_t bits = SequenceCounts{single, joint}.bits(options_.coder, extent);
  if (!p.counted) return bits;
  Bytes counts(counts_.size());
  compact(counts_.data(), sample_.nonzero, counts.data());
  counts.resize(sample_.nonzero.count());
  return bits + SequenceCounts{count_values(counts), {}}.bits(options_.coder, extent);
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
  Window window = residuals_.best_window(p.window);
  if (p.sign_mode == SignMode::tap) prefer_plain_taps(residuals_, escape_bits, window, p.window);
  plan.base = window.first;
  return window.outside;
}

template <typename Word>
void Estimator<Word>::fit(Plan& plan) {
  collect(plan);
  fit_window(plan);
}

template <typename Word>
std::uint64_t Estimator<Word>::quick_bits(const Plan& plan) const {
  const ScaledParameters& p = plan.header.scaled;
  const std::vector<std::uint32_t> counts = count_symbols(residuals_, 0, plan);
  const std::uint64_t escape_bits = 8 * predict::escape_bytes(float_format(dtype_), p);
  const std::uint64_t bits = entropy::information_bits(std::span(counts)) +
                             counts[p.escape_symbol()] * escape_bits +
                             residuals_.coded() * p.record_bits();
  return Extent{sample_.words.size(), plan.header.elements}.whole(bits);
}

template <typename Word>
std::uint64_t Estimator<Word>::operator()(Plan& plan, std::size_t side_bytes) {
  const ScaledParameters& p = plan.header.scaled;
  collect(plan);
  const std::uint64_t escapes = fit_window(plan);
  const std::uint64_t escape_bits = 8 * predict::escape_bytes(float_format(dtype_), p);
  std::uint64_t bits = escapes * escape_bits + flag_map_bits(plan);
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
