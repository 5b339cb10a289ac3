#include "lossless/planning/planner.h"

#include <algorithm>
#include <numeric>

#include "base/simd/simd.h"
#include "lossless/chunk/chunk_encoder.h"
#include "lossless/hybrid_huffman/planner.h"
#include "lossless/kernels/estimate.h"
#include "lossless/scaled/estimate.h"
#include "lossless/scaled/factor.h"
#include "lossless/scaled/factor_search.h"
#include "lossless/scaled/fractions.h"
#include "lossless/scaled/side_info.h"
#include "lossless/scaled/survey.h"
#include "stages/predict/conv/kernels_fit.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

constexpr std::uint64_t kMinScaledElements = 64;
constexpr std::uint64_t kFlatRowLength = 256;
constexpr std::uint64_t kSureShare = 16;  ///< kernels that seem to save less are tried against it

/// Where fewer than one element of these is a zero in no dead line, they are coded as symbols.
constexpr std::uint64_t kFewZeros = 256;

/// Records by count have to save more than this share: they take three times as long.
constexpr std::uint64_t kCountedShare = 256;

/// Trying the hybrid Huffman codec means coding the sample. That is worth its time if the sample
/// is at most a twentieth of the tensor, or if negative zeros are more than an eighth of it.
constexpr std::uint64_t kHybridSampleShare = 20, kMaskedShare = 8;

/// Tries candidate plans against each other and keeps the cheapest.
template <typename Word>
class Planner {
 public:
  Planner(const TensorView& tensor, const CompressOptions& options)
      : tensor_(tensor),
        options_(options),
        threads_(threads_for(tensor.data.size(), options.threads)),
        taps_(kernel_taps(tensor.shape)),
        columns_(matrix_columns(tensor)),
        survey_(may_have_scales() ? survey_matrix<Word>(tensor, columns_, threads_)
                                  : survey_tensor<Word>(tensor, threads_)),
        sample_(tensor, survey_.zeros, taps_),
        fractions_(sample_, tensor.dtype),
        estimate_(tensor.dtype, sample_, options) {}

  /// The hybrid Huffman codec predicts without a shape, so it can win on vectors. It also locates
  /// negative zeros, which are escapes in the other pipelines, so it can win on masked matrices.
  Plans choose() {
    if (!allows_hybrid(tensor_, options_)) return choose_scaled();
    const std::size_t sampled = sample_.words.size();
    const std::size_t negative_zeros = count_negative_zeros();
    const bool is_vector = !may_have_scales() && taps_ == 1;
    const bool is_masked = negative_zeros > sampled / kFewZeros;
    const bool is_long = sampled <= tensor_.data.size() / sizeof(Word) / kHybridSampleShare;
    if (!(is_long && (is_vector || is_masked)) && negative_zeros <= sampled / kMaskedShare)
      return choose_scaled();

    const std::uint64_t hybrid_bits = estimate_hybrid_bits(tensor_, bytes_of(sample_.words));
    Plans plans = choose_scaled();
    if (hybrid_bits < bits_to_beat(plans.best) && (is_masked || predicts_within_chunks(tensor_)))
      return {hybrid_plan(tensor_, {}), {}};
    return plans;
  }

 private:
  std::size_t count_negative_zeros() const {
    constexpr auto kNegativeZero = static_cast<Word>(Word{1} << (8 * sizeof(Word) - 1));
    // The sample is short, and a count of the words' own width vectorizes best.
    const auto words =
        std::span(sample_.words).first(std::min<std::size_t>(sample_.words.size(), UINT16_MAX));
    return simd::dispatch([words] {
      Word count = 0;
      for (const Word word : words) count = static_cast<Word>(count + (word == kNegativeZero));
      return count;
    });
  }

  std::uint64_t bits_to_beat(const Plan& plan) const {
    const std::uint64_t bits = best_bits_ == UINT64_MAX ? estimate_.quick_bits(plan) : best_bits_;
    // Many zeros decode faster as symbols than from a bitmap, which is worth 1% of the size.
    const bool has_many_zero_symbols =
        plan.header.scaled.has_zero && survey_.zeros > plan.header.elements / 8;
    return has_many_zero_symbols ? bits - bits / 100 : bits;
  }

  Plans choose_scaled() {
    if constexpr (sizeof(Word) == 4) {
      // Division by an odd number fills the fraction.
      if (survey_.fraction_bits == float_format(DType::f32).fraction_bits)
        factor_ = find_factor(sample_.words, tensor_.data.size() / sizeof(Word), survey_.zeros);
      if (factor_ != 0) return choose_for_quotients();
    }
    return choose_for_sample();
  }

  /// Only the sample is divided. The tensor's zeros and signs are those of its quotients, and its
  /// scales differ from theirs by a constant, which the table's base absorbs.
  Plans choose_for_quotients() {
    const std::vector<Word> values = sample_.words;
    Bytes corrections(values.size());
    remove_factor(bytes_of(values), factor_, sample_.words.data(), corrections.data());
    survey_.fraction_bits -= kDroppedQuotientBits;
    // A piece of a bucket has no shape, but its scale varies. Level 0 also cuts it into rows.
    const bool is_flat = columns_ == tensor_.data.size() / sizeof(Word);
    if (is_flat && columns_ % kFlatRowLength == 0) columns_ = kFlatRowLength;
    Plans plans = choose_for_sample();
    // Pipeline `kernels` has no factor, but may save more.
    if (may_have_kernels()) plans.rival = Planner(tensor_, options_).choose_for_sample().best;
    return plans;
  }

  Plans choose_for_sample() {
    best_ = base_plan();
    counts_may_pay_ = has_counts() && fractions_.counts_may_pay(best_.header.scaled.kept);
    if (has_one_plan()) {
      best_.map_zeros = survey_.zeros > 0;
      best_.header.scaled.kept = fractions_.cheapest_kept(best_.header.scaled);
      estimate_.fit(best_);
      return {std::move(best_), {}};
    }
    choose_zeros();
    choose_fractions();
    const ScaledParameters plain = best_.header.scaled;
    const predict::Grid dead = best_.grid;
    if (may_have_scales()) {
      try_scales(plain, dead, 0, kHalfOctave);
      if (options_.level >= 3) try_scales(plain, dead, std::min(2u, plain.kept), kQuarterOctave);
    }
    if (options_.level >= 2 && taps_ > 1) try_taps(plain.step_log2);
    reconsider_zeros();
    if constexpr (sizeof(Word) < 8) {
      if (may_have_kernels() && factor_ == 0) try_kernels(plain);
    }
    return {std::move(best_), std::move(rival_)};
  }

  /// As many as have enough to do to pay for being started.
  static int threads_for(std::size_t bytes, int threads) {
    constexpr std::size_t kLeastBytes = std::size_t{1} << 19;
    const auto most = static_cast<std::size_t>(std::max(threads, 1));
    return static_cast<int>(std::clamp<std::size_t>(bytes / kLeastBytes, 1, most));
  }

  /// Taps of a convolution kernel: the product of dimensions 2 and up, where it is small.
  static std::uint64_t kernel_taps(std::span<const std::uint64_t> shape) {
    if (shape.size() < 3 || shape.size() > 5) return 1;
    const std::uint64_t taps =
        std::accumulate(shape.begin() + 2, shape.end(), std::uint64_t{1}, std::multiplies<>());
    return taps >= 2 && taps <= 64 ? taps : 1;
  }

  static std::uint64_t matrix_columns(const TensorView& tensor) {
    const std::uint64_t rows = tensor.shape.size() >= 2 ? tensor.shape[0] : 1;
    const std::uint64_t columns = tensor.data.size() / sizeof(Word) / rows;
    return columns < (std::uint64_t{1} << 31) ? columns : 1;
  }

  bool may_have_scales() const {
    const std::uint64_t n = tensor_.data.size() / sizeof(Word), rows = n / columns_;
    return options_.level >= 2 && n >= kMinScaledElements && rows > 1 &&
           rows + columns_ <= side_limit(n);
  }

  bool may_have_kernels() const { return options_.level >= 3 && taps_ > 1; }

  Plan base_plan() const {
    Plan plan;
    plan.header = plain_header(tensor_);
    plan.header.pipeline = frame::Pipeline::scaled;
    plan.header.factor = factor_;
    ScaledParameters& p = plan.header.scaled;
    p.kept = survey_.fraction_bits;
    p.columns = columns_;
    return plan;
  }

  /// Whether there is nothing to choose from but the fraction bits that are kept: no choice of how
  /// zeros are located, nothing predicted, no counts of significant bits.
  bool has_one_plan() const {
    const bool is_line = best_.header.scaled.columns == best_.header.elements && taps_ == 1;
    return (options_.level == 1 || is_line) && (survey_.zeros == 0 || must_map_zeros()) &&
           !counts_may_pay_;
  }

  bool must_map_zeros() const {
    return options_.zeros == Zeros::runs || options_.zeros == Zeros::bitmap;
  }

  /// Whether records by count of significant bits are to be thought of.
  bool has_counts() const { return tensor_.dtype == DType::f32 || tensor_.dtype == DType::f16; }

  /// Keeps the plan if it saves more than a share of the cheapest so far.
  void consider(Plan plan, std::size_t side, std::uint64_t share = UINT64_MAX) {
    const std::uint64_t bits = estimate_(plan, side);
    if (bits >= best_bits_ - best_bits_ / share) return;
    best_bits_ = bits;
    best_side_ = side;
    best_ = std::move(plan);
  }

  void choose_zeros() {
    const Plan base = best_;
    if (survey_.zeros == 0 || options_.zeros == Zeros::none) return consider(base, 0);
    predict::Grid dead;
    if (options_.zeros == Zeros::automatic && base.header.scaled.columns > 1) {
      find_dead_lines<Word>(tensor_, base.header.scaled.columns, threads_, dead);
    }
    const std::uint64_t scattered = scattered_zeros(dead, best_.header, survey_.zeros);
    if (options_.zeros == Zeros::automatic && scattered <= base.header.elements / kFewZeros) {
      Plan plan = base;
      plan.grid = dead;
      plan.map_zeros = scattered == 0;
      plan.header.scaled.has_zero = !plan.map_zeros;
      return consider(std::move(plan), write_dead(dead).size());
    }
    for (const bool map : {false, true}) {
      if (map ? options_.zeros == Zeros::in_band : must_map_zeros()) continue;
      Plan plan = base;
      plan.map_zeros = map;
      plan.header.scaled.has_zero = !map;
      consider(plan, 0);
      if (!has_dead(dead)) continue;
      plan.grid = dead;
      const std::size_t side = write_dead(dead).size();
      consider(std::move(plan), side);
    }
  }

  /// The plain plan could pair symbols, which suits in-band zeros; the best plan may not.
  void reconsider_zeros() {
    if (survey_.zeros == 0 || options_.zeros != Zeros::automatic || options_.level == 1) return;
    Plan plan = best_;
    plan.map_zeros = !plan.map_zeros;
    plan.header.scaled.has_zero = !plan.map_zeros;
    consider(std::move(plan), best_side_);
  }

  /// Fraction bits kept (what lies below becomes escapes), and records by count of significant
  /// bits.
  void choose_fractions() {
    const Plan base = best_;
    const std::size_t side = write_dead(base.grid).size();
    const unsigned kept = fractions_.cheapest_kept(base.header.scaled);
    if (kept < base.header.scaled.kept) {
      best_.header.scaled.kept = kept;
      best_bits_ = estimate_(best_, side);
    }
    if (!counts_may_pay_) return;
    const CountShape shape = fractions_.cheapest_shape(base.header.scaled.kept);
    for (const bool joint : {false, true}) {
      Plan plan = base;
      plan.header.scaled.counted = true;
      plan.header.scaled.low_count = shape.lo;
      plan.header.scaled.joint = joint;
      const bool pairs = options_.coder != Coder::ans && options_.tables != Tables::gennorm;
      const std::uint64_t share = best_.header.scaled.counted ? UINT64_MAX : kCountedShare;
      if (!joint || (options_.pairs && pairs)) consider(std::move(plan), side, share);
    }
  }

  /// Scales in steps of `units` sixteenths, with raw signs and with rank-one signs.
  void try_scales(const ScaledParameters& plain, const predict::Grid& dead, unsigned step_log2,
                  unsigned units) {
    Plan plan = best_;
    plan.grid = dead;
    plan.header.scaled = plain;
    plan.header.scaled.has_scales = true;
    plan.header.scaled.step_log2 = step_log2;
    plan.header.scaled.halved = step_log2 == 0;
    if (step_log2 > 0 && plan.header.scaled.counted) {
      plan.header.scaled.joint = false;  // too many symbols for it
      if (plan.header.scaled.kept <= step_log2) return;
      plan.header.scaled.low_count =
          std::min(plan.header.scaled.low_count, plan.header.scaled.rest_bits());
    }
    ScaleMeans& means = survey_.means;
    if (means.rows.empty())
      means = fit_scales<Word>(tensor_, best_.header, columns_, survey_.zeros, dead, threads_);
    quantise_scales(means, units, plan.grid);
    plan.scales = write_scales(plan.grid);
    const std::size_t side = write_dead(dead).size() + plan.scales.size();
    if (step_log2 == 0) scaled_ = plan;
    consider(plan, side);
    if (step_log2 > 0 && plan.header.scaled.counted) {
      plan.header.scaled.counted = false;  // the symbols have taken bits that counts had used
      consider(plan, side);
    }
    if (taps_ > 1) return;  // signs of earlier taps say more
    signs_.row_dead = dead.row_dead;
    if (!signs_pay_)
      signs_pay_ = fit_signs<Word>(tensor_, plain.columns, survey_.zeros, threads_, signs_);
    if (!*signs_pay_) return;
    plan.grid.row_signs = signs_.row_signs;
    plan.grid.column_signs = signs_.column_signs;
    plan.header.scaled.sign_mode = SignMode::rank_one;
    plan.header.scaled.joint = false;
    plan.signs = write_signs(plan.grid);
    const std::size_t all = side + plan.signs.size();
    consider(std::move(plan), all);
  }

  /// Exponent and sign from the previous tap, on top of the scales found so far (or none).
  void try_taps(unsigned step_log2) {
    if (best_.header.scaled.step_log2 != step_log2) return;
    const bool scales = best_.header.scaled.has_scales;
    try_taps_on(best_);
    // Pairs of plain symbols can beat scales without taps, and still lose to scales with them.
    if (!scales && scaled_.header.scaled.has_scales) try_taps_on(scaled_);
  }

  void try_taps_on(Plan plan) {
    ScaledParameters& p = plan.header.scaled;
    p.sign_mode = SignMode::tap;
    p.joint = false;
    p.taps = taps_;
    p.inner = 1;
    const std::size_t side = write_dead(plan.grid).size() + plan.scales.size();
    consider(std::move(plan), side);
  }

  /// Values of kernels given a least-squares guess from their earlier taps.
  void try_kernels(const ScaledParameters& plain) {
    Plan plan;
    plan.header = plain_header(tensor_);
    plan.header.pipeline = frame::Pipeline::kernels;
    plan.header.chunk_elements =
        static_cast<std::uint32_t>(frame::kMaxChunkElements / taps_ * taps_);
    KernelParameters& p = plan.header.kernels;
    p.taps = taps_;
    p.counted = plain.counted && tensor_.dtype == DType::f32;
    p.kept = std::max(plain.kept, predict::kernel_fraction(tensor_.dtype));
    const unsigned low = p.kept - predict::kernel_fraction(tensor_.dtype);
    p.counted = p.counted && low > 0;
    // Counts start where they did for the whole fraction, less what the lattice takes.
    const unsigned taken = predict::kernel_fraction(tensor_.dtype);
    p.low_count = p.counted && plain.low_count > taken ? std::min(plain.low_count - taken, low) : 0;
    const predict::Taps taps = fit_kernels<Word>(tensor_, p);
    KernelSample<Word> kernels(tensor_.dtype, sample_, p, taps);
    const std::uint64_t scaled_bits = best_bits_;
    const auto better = [&](unsigned effort, std::uint64_t than) {
      plan.taps = predict::with_effort(taps, effort);
      const std::uint64_t bits = estimate_kernels<Word>(kernels, plan);
      if (bits >= than) return UINT64_MAX;
      if (bits < best_bits_) {
        best_bits_ = bits;
        if (best_.header.pipeline == frame::Pipeline::scaled) rival_ = std::move(best_);
        best_ = plan;
      }
      return bits;
    };
    // Bits fall and then rise with the effort: up from the usual one, else one down.
    const std::uint64_t usual = better(1, UINT64_MAX);
    std::uint64_t least = usual;
    for (unsigned effort = 2; effort <= 3 && least != UINT64_MAX; ++effort) {
      const std::uint64_t bits = better(effort, least);
      if (effort == 2 && bits == UINT64_MAX) better(0, usual);
      least = bits;
    }
    if (best_bits_ <= scaled_bits - scaled_bits / kSureShare) rival_.reset();
  }

  const TensorView& tensor_;
  const CompressOptions& options_;
  int threads_;  ///< of passes over the whole tensor
  std::uint64_t taps_;
  std::uint64_t columns_;  ///< of the tensor as a matrix
  Survey survey_;
  Sample<Word> sample_;
  Fractions<Word> fractions_;
  Estimator<Word> estimate_;
  std::uint32_t factor_ = 0;
  bool counts_may_pay_ = false;
  predict::Grid signs_;
  std::optional<bool> signs_pay_;  ///< once they have been fitted
  Plan best_;
  Plan scaled_;                ///< with scales and raw signs, once they have been tried
  std::optional<Plan> rival_;  ///< so near to the best that only encoding tells
  std::uint64_t best_bits_ = UINT64_MAX;
  std::size_t best_side_ = 0;  ///< bytes of its side information
};

}  // namespace

frame::TensorHeader plain_header(const TensorView& tensor) {
  frame::TensorHeader header;
  header.dtype = tensor.dtype;
  header.dims.assign(tensor.shape.begin(), tensor.shape.end());
  header.elements = tensor.data.size() / element_size(tensor.dtype);
  header.streams_log2 = header.elements < 2048 ? 0 : header.elements < 8192 ? 1 : 3;
  return header;
}

Plan stored_plan(const TensorView& tensor) {
  Plan plan;
  plan.header = plain_header(tensor);
  plan.all_stored = true;
  return plan;
}

Plans make_plans(const TensorView& tensor, const CompressOptions& options) {
  // Under any plan a constant chunk is one element: the plan that says least is the shortest.
  if (options.coder == Coder::stored || is_constant(tensor.data, element_size(tensor.dtype)))
    return {stored_plan(tensor), {}};
  if (const auto settings = hybrid_settings(options); settings && fast::has_exponents(tensor.dtype))
    return {hybrid_plan(tensor, *settings), {}};
  if (!is_float(tensor.dtype)) {
    Plan plan;
    plan.header = plain_header(tensor);
    return {std::move(plan), {}};
  }
  return split::with_word(
      tensor.dtype, [&](auto word) { return Planner<decltype(word)>(tensor, options).choose(); });
}

}  // namespace gradwire::lossless
