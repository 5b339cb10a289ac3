#include "lossless/planning/planner.h"

#include <algorithm>

#include "base/simd/simd.h"
#include "lossless/chunk/chunk_encoder.h"
#include "lossless/fast/block.h"
#include "lossless/hybrid_huffman/planner.h"
#include "lossless/kernels/planner.h"
#include "lossless/scaled/factor_search.h"
#include "lossless/scaled/planner.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// Kernels that seem to save less than one part in this many are encoded beside their rival.
constexpr std::uint64_t kSureShare = 16;

/// Sizing the hybrid Huffman codec means coding the sample. For each percent of the time that this
/// adds, the codec must be able to save this many percent of the size.
constexpr double kSavingPerTime = 1.0 / 8;
/// Without a shape, that codec's predictors are assumed to save this share. It pays for a sample of
/// a twentieth of the tensor.
constexpr double kSavingOnVectors = kSavingPerTime / 20;
/// A sampled zero takes this share of the time of another value.
constexpr double kTimeOfZero = 1.0 / 8;

template <typename Word>
std::size_t count_negative_zeros(const Sample<Word>& sample) {
  constexpr auto kNegativeZero = static_cast<Word>(Word{1} << (8 * sizeof(Word) - 1));
  // The sample is short, and a count of the words' own width vectorizes best.
  const auto words =
      std::span(sample.words).first(std::min<std::size_t>(sample.words.size(), UINT16_MAX));
  return simd::dispatch([words] {
    Word count = 0;
    for (const Word word : words) count = static_cast<Word>(count + (word == kNegativeZero));
    return count;
  });
}

/// Asks each pipeline that may suit a float tensor for its best plan, and keeps the smallest.
template <typename Word>
class Planner {
 public:
  Planner(const TensorView& tensor, const CompressOptions& options)
      : tensor_(tensor), options_(options), analysis_(tensor, options) {}

  Plans choose() {
    if (!try_quotients()) try_scaled_and_kernels();
    if (allows_hybrid(tensor_, options_)) try_hybrid();
    return {.best = std::move(best_.plan), .rival = std::move(rival_)};
  }

 private:
  std::uint64_t elements() const { return tensor_.data.size() / sizeof(Word); }
  bool allows_kernels() const { return options_.level >= 3 && analysis_.taps > 1; }

  /// Returns false unless the values have a common factor.
  bool try_quotients() {
    if constexpr (sizeof(Word) == 4) {
      // Division by an odd number fills the fraction.
      if (analysis_.survey.fraction_bits != float_format(DType::f32).fraction_bits) return false;
      const std::uint32_t factor =
          find_factor(analysis_.sample.words, elements(), analysis_.survey.zeros);
      if (factor == 0) return false;
      ScaledCandidate quotients = plan_quotients(tensor_, options_, analysis_, factor);
      // Pipeline `kernels` has no factor, but may save more.
      if (allows_kernels()) {
        try_scaled_and_kernels();
        rival_ = std::move(best_.plan);
      }
      best_ = {.plan = std::move(quotients.plan), .bits = quotients.bits};
      return true;
    }
    return false;
  }

  void try_scaled_and_kernels() {
    ScaledCandidate scaled = plan_scaled(tensor_, options_, analysis_);
    best_ = {.plan = std::move(scaled.plan), .bits = scaled.bits};
    if constexpr (sizeof(Word) < 8) {
      if (!allows_kernels()) return;
      Candidate kernels = plan_kernels(tensor_, analysis_.sample, analysis_.taps, scaled.plain);
      if (kernels.bits >= best_.bits) return;
      if (kernels.bits > best_.bits - best_.bits / kSureShare) rival_ = std::move(best_.plan);
      best_ = std::move(kernels);
    }
  }

  /// The hybrid Huffman codec predicts without a shape, so it can win on vectors. It also locates
  /// negative zeros, which the other pipelines store whole, so it can win on masked tensors.
  void try_hybrid() {
    const Sample<Word>& sample = analysis_.sample;
    const auto sampled = static_cast<double>(sample.words.size());
    const auto nonzero = static_cast<double>(sample.nonzero.count());
    const double added_time =
        (nonzero + kTimeOfZero * (sampled - nonzero)) / static_cast<double>(elements());
    const double negative_zero_bits = static_cast<double>(count_negative_zeros(sample)) / sampled *
                                      static_cast<double>(8 * tensor_.data.size());
    const double on_zeros = negative_zero_bits / static_cast<double>(best_.bits);
    const bool is_vector = !analysis_.allows_scales && analysis_.taps == 1;
    if (on_zeros + (is_vector ? kSavingOnVectors : 0) < kSavingPerTime * added_time) return;

    const std::uint64_t bits = estimate_hybrid_bits(tensor_, bytes_of(sample.words));
    if (bits >= bits_to_beat()) return;
    if (on_zeros < kSavingOnVectors && !predicts_within_chunks(tensor_)) return;
    best_ = {.plan = hybrid_plan(tensor_, {}), .bits = bits};
    rival_.reset();
  }

  /// Many zeros decode faster as symbols than from a bitmap, which is worth 1% of the size.
  std::uint64_t bits_to_beat() const {
    const bool has_many_zero_symbols =
        best_.plan.header.scaled.has_zero && analysis_.survey.zeros > elements() / 8;
    return has_many_zero_symbols ? best_.bits - best_.bits / 100 : best_.bits;
  }

  TensorView tensor_;
  CompressOptions options_;
  Analysis<Word> analysis_;
  Candidate best_;
  std::optional<Plan> rival_;  ///< This is so near to the best that only encoding tells.
};

}  // namespace

Plans make_plans(const TensorView& tensor, const CompressOptions& options) {
  // Under any plan a constant chunk is one element: the plan that says least is the shortest.
  if (options.coder == Coder::stored || is_constant(tensor.data, element_size(tensor.dtype)))
    return {.best = stored_plan(tensor), .rival = {}};
  if (const auto settings = hybrid_settings(options); settings && fast::has_exponents(tensor.dtype))
    return {.best = hybrid_plan(tensor, *settings), .rival = {}};
  if (!is_float(tensor.dtype)) {
    Plans planes;
    planes.best.header = plain_header(tensor);
    return planes;
  }
  return split::with_word(
      tensor.dtype, [&](auto word) { return Planner<decltype(word)>(tensor, options).choose(); });
}

}  // namespace gradwire::lossless
