#include "gradwire/budget.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>

#include "api/frame_access.h"
#include "api/lossy_tensor.h"
#include "base/fail.h"
#include "base/never_destroyed.h"
#include "base/numeric/knapsack.h"
#include "base/threads/parallel.h"
#include "lossless/repeats/encoder.h"
#include "lossless/tensor_encoder.h"
#include "lossy/codec/elements.h"
#include "lossy/quantise/scales.h"

namespace gradwire {
namespace {

std::vector<std::string> budget_candidates() {
  std::vector<std::string> specs;
  const auto add = [&](std::string_view head) {
    specs.push_back(formatted("{},dense_vectors=false)", head));
  };
  for (const double keep : {0.001, 0.01, 0.03, 0.1, 0.2})
    add(formatted("topk(keep={},values=int4,feedback=false,force=true", keep));
  // Entropy-coded uniform levels, about half a bit apart. Two-byte symbols are coded bytewise, so
  // they cost least if zero, the symbol `levels`, lies in the middle of a run of 256.
  for (const int levels : {
           1,  2,   3,   4,   6,   8,   11,   16,   23,   32,   45,    64,
           90, 127, 180, 384, 640, 896, 1408, 2176, 4224, 8320, 16512, 32640,
       })
    add(formatted("qsgd(levels={},bucket=0,rounding=nearest,force=true", levels));
  for (const char* head : {
           "sign(bucket=0",
           "qgz(bits=4",
           "qgz(bits=8",
           "cast(values=f16",
           "gcomp(bits=15",
           "gcomp(bits=19",
       })
    add(head);
  return specs;
}

std::vector<lossy::MethodPtr> parsed_candidates() {
  std::vector<lossy::MethodPtr> methods;
  for (const std::string& spec : BudgetPlanner::candidates())
    methods.push_back(lossy::parse_method(spec, lossy::Use::files).method);
  return methods;
}

double squared_distance(std::span<const float> a, std::span<const float> b) {
  std::array<double, 8> sums{};  // independent, so that the loop vectorises
  const auto add = [&](std::size_t first, std::size_t count) {
    for (std::size_t i = 0; i < count; ++i) {
      const double difference =
          static_cast<double>(a[first + i]) - static_cast<double>(b[first + i]);
      sums[i] += difference * difference;
    }
  };
  std::size_t at = 0;
  for (; at + sums.size() <= a.size(); at += sums.size()) add(at, sums.size());
  add(at, a.size() - at);
  return std::accumulate(sums.begin(), sums.end(), 0.0);
}

/// The squared error of coded values once they are restored in `dtype`, without entropy decoding.
double quantisation_error(std::span<const float> values, const lossy::Coded& coded, DType dtype) {
  std::vector<float> block;
  Bytes rounded;
  double error = 0;
  for (std::size_t at = 0; at < values.size(); at += block.size()) {
    block.resize(std::min(lossy::kCacheBlock, values.size() - at));
    lossy::restore_range(coded.rule, {.bytes = coded.symbols}, coded.scales, at, block);
    if (dtype != DType::f32) {
      rounded.resize(block.size() * element_size(dtype));
      lossy::from_floats(block, dtype, rounded);
      lossy::to_floats(rounded, dtype, block);
    }
    error += squared_distance(block, values.subspan(at));
  }
  return error;
}

double squared_norm_of(std::span<const float> values) {
  return lossy::sum_of_squares(values.data(), values.size());
}

/// A tensor's relative error may be this many times that of the whole.
constexpr double kTensorErrorRatio = 2;

}  // namespace

std::span<const std::string> BudgetPlanner::candidates() {
  static const NeverDestroyed specs(budget_candidates());
  return *specs;
}

void BudgetPlanner::add(const TensorView& tensor, Spared spared) {
  api::check_options(options_);
  api::check_tensor(tensor);
  const std::size_t exact_bytes = [&] {
    lossless::EncoderMemory memory;
    Bytes body;
    lossless::encode_with_repeats(tensor, options_, true, memory, body);
    return body.size();
  }();
  const std::uint64_t n = tensor.data.size() / element_size(tensor.dtype);
  const bool may_change =
      api::can_be_lossy(tensor) && spared != Spared::yes && 8 * exact_bytes >= n;
  std::vector<float> widened;
  const auto values =
      may_change ? lossy::as_floats(tensor.data, tensor.dtype, widened) : std::span<const float>();
  const double squares = squared_norm_of(values);
  // All tensors have equally many trials, so that the solver compares with each uniform choice.
  Measured measured{
      .is_small = spared == Spared::small,
      .squared_norm = std::isfinite(squares) ? squares : 0,
      .trials =
          std::vector(1 + candidates().size(), Trial{.bytes = static_cast<double>(exact_bytes)}),
  };
  if (measured.squared_norm > 0) {
    static const NeverDestroyed parsed(parsed_candidates());
    const std::vector<lossy::MethodPtr>& methods = *parsed;
    std::vector<lossy::CoderMemory> memories(static_cast<std::size_t>(options_.threads));
    parallel_for(candidates().size(), options_.threads, [&](std::size_t k, std::size_t worker) {
      const lossy::MethodPtr& method = methods[k];
      if (method->pipeline().select && n > INT32_MAX) return;  // the format's limit on indices
      lossy::CoderMemory& memory = memories[worker];
      lossy::TensorCoder coder = method->make_coder(
          {.name = {}, .shape = {tensor.shape.begin(), tensor.shape.end()}}, 0, 1);
      memory.encoded.clear();
      encode_tensor(coder, {.dtype = tensor.dtype, .bytes = tensor.data}, lossy::CoderStep(),
                    frame::body_end(true, options_.checksum), memory, memory.encoded);
      const std::span<const float> kept =
          method->pipeline().select ? memory.selected.values : values;
      const double pruned = kept.size() < n ? std::max(squares - squared_norm_of(kept), 0.0) : 0;
      const double error = pruned + quantisation_error(kept, memory.coded, tensor.dtype);
      if (!std::isfinite(error)) return;  // a shorter float overflows
      measured.trials[1 + k] = {
          .bytes = static_cast<double>(memory.encoded.size()),
          // Even without error, a lossy body may drop the sign of zero, so it never counts as free.
          .squared_error = std::max(error, 1e-60 * squares),
      };
    });
  }
  squared_norm_ += measured.squared_norm;
  tensors_.push_back(std::move(measured));
}

std::optional<BudgetPlanner::Choice> BudgetPlanner::choose(double Trial::* limited, double capacity,
                                                           double tensor_error) const {
  const auto minimised = limited == &Trial::bytes ? &Trial::squared_error : &Trial::bytes;
  const auto allowed = [&](std::size_t t, std::size_t k) {  // else lossless stands in for it
    const Measured& tensor = tensors_[t];
    if (std::isfinite(tensor_error) && tensor.is_small) return std::size_t{0};
    const double error = tensor.trials[k].squared_error;
    return error > 0 && std::sqrt(error / tensor.squared_norm) > tensor_error ? 0 : k;
  };
  std::vector<knapsack::Group> groups(tensors_.size());
  for (std::size_t t = 0; t < tensors_.size(); ++t) {
    groups[t].reserve(tensors_[t].trials.size());
    for (std::size_t k = 0; k < tensors_[t].trials.size(); ++k) {
      const Trial& trial = tensors_[t].trials[allowed(t, k)];
      groups[t].push_back({.weight = trial.*limited, .cost = trial.*minimised});
    }
  }
  // The solver keeps its states for every tensor. With many tensors it needs few: its first
  // solution is then within one tensor's share of the optimum.
  constexpr std::size_t kStatesInAll = std::size_t{1} << 19U;
  const auto states = std::clamp<std::size_t>(kStatesInAll / (groups.size() + 1), 4, 2048);
  std::optional<Choice> choice = knapsack::solve(groups, capacity, states);
  for (std::size_t t = 0; choice && t < choice->size(); ++t)
    (*choice)[t] = allowed(t, (*choice)[t]);
  return choice;
}

BudgetPlanner::Choice BudgetPlanner::choose_for_size(double bytes) const {
  Choice unbounded = choose(&Trial::bytes, bytes, HUGE_VAL).value_or(Choice(tensors_.size()));
  const BudgetPlan plan = plan_of(unbounded);
  double bound = kTensorErrorRatio * plan.relative_l2;
  while (bound > 0) {
    if (auto bounded = choose(&Trial::bytes, bytes, bound)) return *std::move(bounded);
    bound = bound < plan.largest_relative_l2 ? 2 * bound : 0;
  }
  return unbounded;
}

BudgetPlan BudgetPlanner::plan_of(const Choice& choice) const {
  BudgetPlan plan;
  plan.methods.resize(tensors_.size());
  double total = 0;
  for (std::size_t t = 0; t < tensors_.size(); ++t) {
    const double error = tensors_[t].trials[choice[t]].squared_error;
    if (error == 0) continue;
    plan.methods[t] = candidates()[choice[t] - 1];
    plan.largest_relative_l2 =
        std::max(plan.largest_relative_l2, std::sqrt(error / tensors_[t].squared_norm));
    total += error / squared_norm_;
  }
  plan.relative_l2 = std::sqrt(total);
  return plan;
}

BudgetPlan BudgetPlanner::fit_size(std::uint64_t bytes, const SizeOf& size_of) const {
  double least = 0;
  for (const Measured& tensor : tensors_)
    least += std::ranges::min(tensor.trials, {}, &Trial::bytes).bytes;
  // Headers depend slightly on the plan, so their size is learned by writing.
  for (auto capacity = static_cast<double>(bytes);;) {
    const auto choice = choose_for_size(std::max(capacity, least));
    BudgetPlan plan = plan_of(choice);
    const std::uint64_t size = size_of(plan);
    if (size <= bytes) return plan;
    if (capacity <= least)
      fail(ErrorKind::invalid_argument,
           "the budget of {} bytes is too small; these tensors need at least {} bytes", bytes,
           size);
    capacity = -static_cast<double>(size - bytes);
    for (std::size_t t = 0; t < choice.size(); ++t) capacity += tensors_[t].trials[choice[t]].bytes;
  }
}

BudgetPlan BudgetPlanner::fit_error(double relative_l2) const {
  if (std::isnan(relative_l2) || relative_l2 < 0 || relative_l2 >= 1)
    fail(ErrorKind::invalid_argument,
         "the maximum error is a relative L2 error, at least 0 and below 1; got {}", relative_l2);
  const double capacity = relative_l2 * relative_l2 * squared_norm_;
  return plan_of(choose(&Trial::squared_error, capacity, kTensorErrorRatio * relative_l2)
                     .value_or(Choice(tensors_.size())));
}

}  // namespace gradwire
