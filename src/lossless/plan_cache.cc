#include "lossless/plan_cache.h"

#include <algorithm>
#include <cmath>
#include <tuple>

#include "lossless/hybrid_huffman/planner.h"
#include "lossless/repeats/encoder.h"
#include "lossless/scaled/log_means.h"
#include "lossless/scaled/side_info.h"
#include "lossless/scaled/survey.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kMinCachedBytes = 8192;
// Relative changes of the size per nonzero element:
constexpr double kDriftToReplanNext = 0.03;
constexpr double kGrowthToReplanNow = 0.10;

double bytes_per_nonzero(std::size_t bytes, const Plan& plan, const Survey& survey) {
  return static_cast<double>(bytes) / static_cast<double>(plan.header.elements - survey.zeros);
}

/// Mean log2 |x| of a sample's nonzero elements, in sixteenths.
template <typename Word>
std::int32_t sampled_magnitude(const TensorView& tensor, const Survey& survey) {
  const Sample<Word> sample(tensor, survey.zeros, 1);
  std::int32_t sum = 0;  // at most 2^16 logarithms of 15 bits
  std::int32_t count = 0;
  with_log<Word>(float_format(tensor.dtype), [&](auto log) {
    for (const Word word : sample.words) {
      sum += static_cast<std::int32_t>(log(word));
      count += word != 0 ? 1 : 0;
    }
  });
  return mean(sum, count);
}

/// Whether every element would store fraction bits that none uses. The size would not reveal it.
bool wastes_fraction_bits(const frame::TensorHeader& header, unsigned used) {
  if (header.pipeline == frame::Pipeline::hybrid_huffman) return false;
  if (header.pipeline == frame::Pipeline::scaled)
    return !header.scaled.counted && header.scaled.kept > used;
  return !header.kernels.counted &&
         header.kernels.kept > std::max(used, predict::kernel_fraction(header.dtype));
}

/// Fits a scaled plan's side information to the tensor. False if signs are no longer predictable.
template <typename Word>
bool refit_grid(const TensorView& tensor, Zeros zeros, Survey& survey, Plan& plan) {
  ScaledParameters& p = plan.header.scaled;
  if (survey.zeros > 0 && zeros != Zeros::none) {
    if (zeros == Zeros::runs || zeros == Zeros::bitmap) plan.map_zeros = true;
    p.has_zero = !plan.map_zeros;
    const std::uint64_t shortest_line = std::min(p.columns, plan.header.elements / p.columns);
    if (zeros == Zeros::automatic && p.columns > 1 && survey.zeros >= shortest_line)
      find_dead_lines<Word>(tensor, p.columns, survey, 1, plan.grid);
  }
  if (p.sign_mode == SignMode::rank_one) {
    if (!fit_signs<Word>(tensor, p.columns, survey.zeros, 1, plan.grid)) return false;
    plan.signs = write_signs(plan.grid);
  }
  if (!p.has_scales) return true;
  balance_scales<Word>(tensor, p.columns, 1, survey);
  quantise_scales(survey.means, p.halved ? kHalfOctave : kQuarterOctave, plan.grid);
  plan.scales = write_scales(plan.grid);
  return true;
}

}  // namespace

bool PlanCache::matches(const TensorView& tensor, const CompressOptions& options) const {
  const auto key = [](const CompressOptions& o) {
    return std::tuple(int{o.level}, o.coder, o.tables, o.zeros, o.pairs);
  };
  return plan_ && plan_->header.dtype == tensor.dtype &&
         std::ranges::equal(plan_->header.dims, tensor.shape) && key(options_) == key(options);
}

// Any data are coded exactly: the tables have a code for every symbol, and an element outside the
// exponent window or with more fraction bits becomes an escape. A poor fit only costs bytes.
template <typename Word>
bool PlanCache::reuse(const TensorView& tensor, const CompressOptions& options,
                      EncoderMemory& memory, Bytes& out) {
  Plans plans{.best = *plan_, .rival = {}};
  Plan& plan = plans.best;
  const ScaledParameters& p = plan.header.scaled;
  Survey survey =
      p.has_scales ? survey_matrix<Word>(tensor, p.columns, 1) : survey_tensor<Word>(tensor, 1);
  if (survey.zeros == plan.header.elements) return false;
  if (wastes_fraction_bits(plan.header, survey.fraction_bits)) return false;
  if (plan.header.pipeline == frame::Pipeline::scaled) {
    if (!refit_grid<Word>(tensor, options.zeros, survey, plan)) return false;
    if (!p.has_scales) {  // no scale absorbs a change of magnitude, so the window follows it
      plan.base += mean(sampled_magnitude<Word>(tensor, survey) - magnitude_, 16);
      for (std::size_t g = 0; g < plan.group_count(); ++g) plan.tables[g].base = plan.base_of(g);
    }
  }

  const std::size_t start = out.size();
  encode_planned(tensor, options, true, plans, memory, out);
  const double drift = bytes_per_nonzero(out.size() - start, plan, survey) / bytes_per_nonzero_ - 1;
  if (drift > kGrowthToReplanNow) {
    out.resize(start);
    return false;
  }
  ++reuses_;
  if (reuses_ == kMaxReuses || std::abs(drift) > kDriftToReplanNext) plan_.reset();
  return true;
}

template <typename Word>
void PlanCache::replan(const TensorView& tensor, const CompressOptions& options,
                       EncoderMemory& memory, Bytes& out) {
  *this = {};
  Plans plans = make_plans(tensor, options);
  Plan& plan = plans.best;
  plan.reusable = true;
  if (plans.rival) plans.rival->reusable = true;
  const std::size_t start = out.size();
  encode_planned(tensor, options, true, plans, memory, out);
  if (plan.all_stored) return;

  const Survey survey = survey_tensor<Word>(tensor, 1);
  options_ = options;
  bytes_per_nonzero_ = bytes_per_nonzero(out.size() - start, plan, survey);
  if (!plan.header.scaled.has_scales) magnitude_ = sampled_magnitude<Word>(tensor, survey);
  plan.grid = {};
  plan.scales = Bytes();
  plan.signs = Bytes();
  plan_ = std::make_unique<Plan>(std::move(plan));
}

void encode_cached(const TensorView& tensor, const CompressOptions& options, PlanCache& cache,
                   EncoderMemory& memory, Bytes& out) {
  if (options.level == 0 || options.coder == Coder::stored || hybrid_settings(options) ||
      !is_float(tensor.dtype) || tensor.data.size() < kMinCachedBytes) {
    cache = {};
    encode_with_repeats(tensor, options, true, memory, out);
    return;
  }
  const std::size_t start = out.size();
  split::with_word(tensor.dtype, [&]<typename Word>(Word) {
    if (!cache.matches(tensor, options) || !cache.reuse<Word>(tensor, options, memory, out))
      cache.replan<Word>(tensor, options, memory, out);
  });
  recode_repeats(tensor, options, true, start, out);
}

}  // namespace gradwire::lossless
