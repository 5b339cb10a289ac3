#include "methods/policy/estimate.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <numbers>

#include "base/numeric/portable_math.h"
#include "lossy/quantise/scales.h"
#include "methods/powersgd/method.h"
#include "methods/powersgd/orthogonalise.h"
#include "methods/powersgd/stack.h"

namespace gradwire::lossy {
namespace {

double energy_of(std::span<const float> values) {
  return sum_of_squares(values.data(), values.size());
}

/// Of a matrix with few rows, in descending order, by orthogonal iteration on its Gram matrix.
std::vector<double> squared_singular_values(std::span<const float> matrix, std::size_t rows) {
  std::vector<float> gram(rows * rows);
  multiply(matrix.data(), {.rows = rows, .columns = matrix.size() / rows}, rows, matrix.data(),
           gram.data());
  std::vector<float> image = gram;
  std::vector<float> basis;
  for (int iteration = 0; iteration < 12; ++iteration) {
    basis = image;
    orthogonalise(basis, rows, 3, 0);
    multiply(gram.data(), {.rows = rows, .columns = rows}, rows, basis.data(), image.data());
  }
  std::vector<double> values(rows);
  for (std::size_t i = 0; i < gram.size(); ++i)
    values[i / rows] += static_cast<double>(basis[i] * image[i]);
  return values;
}

/// Computes each statistic when a candidate first needs it. Sizes are those of one message.
class Estimator {
 public:
  Estimator(std::span<const float> values, CoderMemory& memory)
      : values_(values), memory_(&memory), energy_(energy_of(values)) {}

  bool is_usable() const { return energy_ > 0 && std::isfinite(energy_); }

  Estimate top_k(const Pipeline& pipeline) {
    if (bins_.empty()) count_magnitudes();
    const auto n = static_cast<double>(values_.size());
    const auto k =
        static_cast<double>(pipeline.count_for(pipeline.keep.value_or(1), values_.size()));
    const Bin& bin = *std::ranges::lower_bound(bins_, n - k, {}, &Bin::count);
    const double gap_bits = natural_log(n / k) * std::numbers::log2e + 1.5;  // geometric gaps
    restore(values_.first(1), pipeline.values);
    const auto value_bytes = static_cast<double>(memory_->coded.symbols.size());
    return {
        .squared_error = std::max(bin.energy - (bin.count - (n - k)) * bin.square, 0.0),
        .bytes = k * (value_bytes + gap_bits / 8),
    };
  }

  Estimate quantised(const ValueCoding& coding) {
    const auto* options = std::get_if<QuantiseOptions>(&coding);
    const std::size_t bucket = options != nullptr ? options->bucket_values : 512;
    sample_blocks(bucket == 0 ? values_.size() : bucket);
    double error = 0;
    for (const auto& [block, weight] : weighted_) {
      const std::span<float> restored = restore(block, coding);
      for (std::size_t i = 0; i < block.size(); ++i) restored[i] -= block[i];
      error += weight * energy_of(restored);
    }
    restore(uniform_, coding);
    const std::uint64_t n = uniform_.size();
    memory_->encoded.clear();
    const BodyBytes bytes =
        write_whole_body({.dims = {&n, 1}}, memory_->coded, frame::BodyEnd::none, 0, memory_->body,
                         memory_->encoded);
    const double scale = static_cast<double>(values_.size()) / static_cast<double>(n);
    return {.squared_error = error, .bytes = scale * static_cast<double>(bytes.whole)};
  }

  Estimate low_rank(const LowRankStack& stack, const LowRankOptions& options) {
    const MatrixView view = stack.view();
    if (remaining_.empty())
      for (std::size_t i = 0; i < stack.size(); ++i)
        iterate_subspace(values_.subspan(i * view.size(), view.size()), view,
                         options.max_matrix_rank);
    const std::size_t rank = std::min<std::size_t>(options.matrix_rank, remaining_.size() - 1);
    return {
        .squared_error = remaining_[rank],
        .bytes =
            static_cast<double>(sizeof(float) * stack.size() * rank * (view.rows + view.columns)),
    };
  }

 private:
  struct Bin {
    double count = 0, energy = 0;  ///< of this bin and all smaller magnitudes
    double square = 0;             ///< of its centre
  };

  /// A histogram with 32 bins per octave.
  void count_magnitudes() {
    constexpr std::uint32_t kShift = 18;
    std::vector<std::uint32_t> counts(1U << (31 - kShift));
    for (const float x : values_) ++counts[std::bit_cast<std::uint32_t>(std::fabs(x)) >> kShift];
    Bin bin;
    for (std::uint32_t i = 0; i < counts.size(); ++i) {
      if (counts[i] == 0) continue;
      const double centre = i == 0 ? 0 : std::bit_cast<float>((2 * i + 1) << (kShift - 1));
      bin.square = centre * centre;
      bin.count += counts[i];
      bin.energy += counts[i] * bin.square;
      bins_.push_back(bin);
    }
  }

  /// A few rows of an embedding hold most of its energy. So the error is estimated from blocks
  /// drawn in proportion to their energy, and only the size from evenly spaced ones.
  void sample_blocks(std::size_t size) {
    if (std::exchange(block_size_, size) == size) return;
    constexpr std::size_t kSampleElements = 16384;
    const std::size_t blocks = (values_.size() + size - 1) / size;
    const std::size_t draws = std::clamp<std::size_t>(kSampleElements / size, 1, blocks);
    const double spacing = energy_ / static_cast<double>(draws);
    weighted_.clear();
    uniform_.clear();
    double position = 0.5;
    for (std::size_t b = 0; b < blocks; ++b) {
      const auto block = values_.subspan(b * size, std::min(size, values_.size() - b * size));
      if (b * draws % blocks < draws) uniform_.insert(uniform_.end(), block.begin(), block.end());
      const double share = draws == blocks ? 1 : energy_of(block) / spacing;
      const double hits = std::floor(position + share) - std::floor(position);
      if (hits > 0) weighted_.emplace_back(block, hits / share);
      position += share;
    }
  }

  std::span<float> restore(std::span<const float> values, const ValueCoding& coding) {
    Coded& coded = memory_->coded;
    memory_->rounded.assign(values.size(), 0.0F);
    if (code_values(values, coding, Draws(), memory_->codes, coded))
      restore_values(coded.rule, coded.symbols, coded.scales, memory_->rounded);
    return memory_->rounded;
  }

  /// PowerSGD's warm start converges to the leading singular vectors, so one randomized SVD at the
  /// largest rank gives the error of every rank.
  void iterate_subspace(std::span<const float> matrix, MatrixView view, unsigned max_rank) {
    const auto rank = std::min<std::size_t>({max_rank, view.rows, view.columns});
    remaining_.resize(rank + 1);
    const double energy = energy_of(matrix);
    if (energy == 0) return;
    std::vector<float> left(rank * view.rows);
    std::vector<float> right(rank * view.columns);
    draw_columns(0, 0, view.columns, right);
    for (int iteration = 0; iteration < 2; ++iteration) {
      orthogonalise(right, view.columns, 1, 0);
      multiply(matrix.data(), view, rank, right.data(), left.data());
      orthogonalise(left, view.rows, 2, 0);
      multiply_transposed(matrix.data(), view, rank, left.data(), right.data());
    }
    for (float& x : right) x = static_cast<float>(static_cast<double>(x) / std::sqrt(energy));
    const std::vector<double> shares = squared_singular_values(right, rank);
    double error = energy;
    remaining_[0] += error;
    for (std::size_t i = 0; i < rank; ++i)
      remaining_[i + 1] += error = std::fmax(error - shares[i] * energy, 0.0);
  }

  std::span<const float> values_;
  CoderMemory* memory_;
  double energy_;
  std::vector<Bin> bins_;
  std::size_t block_size_ = 0;
  std::vector<std::pair<std::span<const float>, double>> weighted_;
  std::vector<float> uniform_;
  std::vector<double> remaining_;  ///< squared error by rank
};

}  // namespace

std::vector<Estimate> estimate_candidates(std::span<const ParsedMethod> candidates,
                                          const exchange::LossyPart& part,
                                          const exchange::LossyCall& call) {
  Estimator estimator(call.gradient(part), call.memory);
  std::vector<Estimate> estimates;
  if (!estimator.is_usable()) return estimates;
  const double peers = std::max(call.world, 2U) - 1;
  const double reduced = 2 * peers / (peers + 1);  // messages that an all-reduce amounts to
  for (const ParsedMethod& candidate : candidates) {
    const MethodPtr& method = candidate.method;
    if (!method) {
      estimates.push_back({.bytes = reduced * static_cast<double>(call.bytes(part))});
    } else if (const LowRankOptions* options = low_rank_options(*method)) {
      const auto& stack = dynamic_cast<const LowRankStack&>(*part.coder->method_state());
      estimates.emplace_back(estimator.low_rank(stack, *options)).bytes *= reduced;
    } else if (method->pipeline().select) {
      estimates.emplace_back(estimator.top_k(method->pipeline())).bytes *= peers;
    } else {
      estimates.emplace_back(estimator.quantised(method->pipeline().values)).bytes *= peers;
    }
  }
  return estimates;
}

}  // namespace gradwire::lossy
