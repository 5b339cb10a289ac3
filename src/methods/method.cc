#include "methods/method.h"

#include "base/fail.h"
#include "exchange/lossy/mixed.h"
#include "exchange/lossy/shared_indices.h"
#include "exchange/lossy/sparse.h"
#include "exchange/lossy/sparse_choice.h"

namespace gradwire::lossy {
namespace {

/// The largest world size at which a gather sends no more than two shots. A rank sends W - 1
/// messages in the one and 2 (W - 1) / W in the other, where drawn values travel as f32.
unsigned most_ranks_to_gather(const Pipeline& pipeline) {
  if (!pipeline.select) return 2;
  if (!pipeline.drawn) return UINT32_MAX;  // as an upper bound; see plan_smaller_sparse
  return 2 * 32 / nominal_bits(pipeline.values);
}

class PipelineMethod final : public LossyMethod {
 public:
  PipelineMethod(Pipeline pipeline, Aggregation aggregation)
      : LossyMethod(std::move(pipeline)), aggregation_(aggregation) {}

  bool supports(Use use) const override {
    // A frame has no field for the seed of a rotation.
    return LossyMethod::supports(use) || (use == Use::files && pipeline().rotation == 0);
  }
  bool scatters() const override { return !pipeline().select; }
  bool works_on_slices() const override {
    const auto* const builtin = pipeline().select.target<BuiltinSelector>();
    if (builtin == nullptr) return pipeline().codes_in_ranges();
    const Selector kind = builtin->options.selector;
    return pipeline().adds_in_pieces() && kind != Selector::sidco && kind != Selector::random_k;
  }
  bool gathers(unsigned world) const override {
    return aggregation_ == Aggregation::gather ||
           (aggregation_ == Aggregation::smaller && world <= most_ranks_to_gather(pipeline()));
  }
  double most_bits(double density, unsigned world) const override {
    if (!pipeline().select) return 0;
    const double value_bits = nominal_bits(pipeline().values);
    if (pipeline().drawn)
      return density * (world - 1) * (gathers(world) ? value_bits : 2.0 * 32 / world);
    const exchange::SparseBits bits = exchange::most_sparse_bits(density, value_bits, world);
    if (aggregation_ == Aggregation::smaller) return bits.chosen;
    return aggregation_ == Aggregation::gather ? bits.gather : bits.two_shot;
  }
  exchange::ExchangeFactory plan(const exchange::LossyLayout& layout) override {
    const bool sends_indices = pipeline().select && !pipeline().drawn;
    if (sends_indices && aggregation_ == Aggregation::smaller) return plan_smaller_sparse(layout);
    if (gathers(layout.world)) return plan_gather(layout);
    if (sends_indices) return plan_sparse_two_shot(layout);
    return pipeline().drawn ? exchange::reduce_shared_indices : plan_two_shot(layout);
  }

 private:
  Aggregation aggregation_;
};

class ExchangeMethod final : public LossyMethod {
 public:
  ExchangeMethod(Pipeline pipeline, exchange::ExchangeFactory start)
      : LossyMethod(std::move(pipeline)), start_(std::move(start)) {}

  exchange::ExchangeFactory plan(const exchange::LossyLayout& /*layout*/) override {
    return start_;
  }

 private:
  exchange::ExchangeFactory start_;
};

}  // namespace

LossyMethod::LossyMethod(Pipeline pipeline) : pipeline_(std::move(pipeline)) {
  feedback::check_options(pipeline_.feedback);
  if (const auto* options = std::get_if<QuantiseOptions>(&pipeline_.values))
    check_options(*options);
}

void LossyMethod::declare(SpecInfo& info) const {
  info.spans_model = spans_model();
  info.has_equal_results = resync_interval() == 0;
  if (!pipeline_.has_feedback() && !pipeline_.server_feedback) return;
  const bool has_momentum = pipeline_.feedback.kind == feedback::FeedbackKind::dgc;
  info.state = pipeline_.has_feedback() ? "tensor" : "shard";
  if (has_momentum) info.momentum = pipeline_.feedback.momentum;
  info.state_bytes = sizeof(float) * (has_momentum ? 2 : 1);
}

void LossyMethod::limit_warm_up(double plain_bits, unsigned world) {
  // The rest is for headers, small tensors, and selectors that exceed their count.
  constexpr double kUsableShare = 0.8;
  constexpr double kStep = 0.9;
  const auto is_affordable = [&](double density) {
    return density <= pipeline_.keep.value_or(1) ||
           most_bits(density, world) <= kUsableShare * plain_bits;
  };
  double& limit = pipeline_.max_scheduled;
  limit = 1;
  for (const double scheduled : pipeline_.schedule) {
    while (!is_affordable(std::min(scheduled, limit))) limit = kStep * std::min(scheduled, limit);
  }
}

TensorCoder LossyMethod::make_coder(const LossyTensor& tensor, unsigned rank,
                                    unsigned world) const {
  if (!tensor.exact && !is_exempt(tensor.shape))
    return {pipeline_for(tensor.shape), tensor.name, tensor.shape, rank, world, make_state(tensor)};
  Pipeline exempt = pipeline_;
  exempt.dense_below = UINT64_MAX;
  return {exempt, tensor.name, tensor.shape, rank, world};
}

// Checkpoints are padded to this size, and torch.distributed.checkpoint loads only equal sizes:
// the result for a released method must not change.
std::uint64_t LossyMethod::saved_bound(const LossyTensor& tensor) const {
  constexpr std::uint64_t kFields = 128;
  constexpr std::uint64_t kPerDimension = 20;
  const bool is_lossy = !tensor.exact && !is_exempt(tensor.shape);
  const bool is_dgc = pipeline_.feedback.kind == feedback::FeedbackKind::dgc;
  std::uint64_t buffer = sizeof(float);
  for (const std::uint64_t dim : tensor.shape) buffer *= dim;
  std::uint64_t bytes = kFields + tensor.name.size() + (kPerDimension * tensor.shape.size());
  if (is_dgc && (!is_lossy || pipeline_.start > 0)) bytes += buffer;  // momentum of exact means
  if (!is_lossy) return bytes;
  for (const bool is_kept : {pipeline_.has_feedback(), is_dgc, pipeline_.server_feedback})
    if (is_kept) bytes += buffer;
  const auto state = make_state(tensor);
  return bytes + (state ? state->saved_bound() : 0);
}

exchange::ExchangeFactory plan_with_exempt(LossyMethod& method,
                                           const exchange::LossyLayout& layout) {
  // Beyond two ranks, a gather repeats each tensor, and most other schemes return sums in f32.
  const bool sends_more =
      method.gathers(layout.world) || (!method.scatters() && layout.dtype != DType::f32);
  if (layout.world <= 2 || !sends_more || method.spans_model() || method.resync_interval() > 0)
    return method.plan(layout);
  std::vector<std::size_t> groups;
  std::uint64_t exempt = 0;
  std::uint64_t total = 0;
  for (const exchange::LossyPart& part : layout.tensors) {
    const bool moves = part.coder->is_exact() && !part.stays_with_method;
    exempt += groups.emplace_back(moves ? 1 : 0) * part.n;
    total += part.n;
  }
  const exchange::ExchangeFactory lossless = exchange::plan_lossless({.compress = {.level = 0}});
  const auto plan_group = [&](std::size_t group, const exchange::LossyLayout& members) {
    return group == 0 ? method.plan(members) : lossless;
  };
  // A few biases are not worth the latency of another round.
  const bool is_worth = exempt >= 4096 && 16 * exempt > total;
  for (std::size_t i = 0; i < groups.size(); ++i)
    layout.tensors[i].coder->set_rounds_sum(is_worth && groups[i] == 1);
  return [lossless, start = method.pipeline().start,
          lossy = is_worth ? plan_mixed(layout, groups, plan_group, /*reports_groups=*/false)
                           : method.plan(layout)](const exchange::LossyCall& call) {
    return call.step.step < start ? lossless(call) : lossy(call);
  };
}

Aggregation read_aggregation(Spec& spec, Spec::Text fallback) {
  if (fallback == "gather") spec.tune("way=smaller");
  return spec.choice<Aggregation>("way", fallback, {"gather", "two_shot", "smaller"},
                                  "all-gather, reduce at owners, or whichever sends less");
}

MethodPtr from_pipeline(Spec& spec, Pipeline pipeline) {
  const Aggregation way = pipeline.select ? read_aggregation(spec, "smaller") : Aggregation::gather;
  return from_pipeline(spec, std::move(pipeline), way);
}

MethodPtr from_pipeline(Spec& spec, Pipeline pipeline, Aggregation aggregation) {
  read_exemptions(spec, pipeline);
  pipeline.has_nan_option = true;
  pipeline.non_finite =
      spec.choice<NonFinite>("nan", "refuse", {"refuse", "pass"},
                             "on NaN or infinity: fail, or send the tensor losslessly");
  if (pipeline.select && pipeline.non_finite == NonFinite::pass) {
    if (aggregation == Aggregation::two_shot)
      fail(ErrorKind::invalid_argument, "{}: nan=pass needs way=gather", spec.name());
    aggregation = Aggregation::gather;
  }
  return std::make_unique<PipelineMethod>(std::move(pipeline), aggregation);
}

MethodPtr with_exchange(Pipeline pipeline, exchange::ExchangeFactory start) {
  return std::make_unique<ExchangeMethod>(std::move(pipeline), std::move(start));
}

SelectFunction selector(const SelectOptions& options) { return BuiltinSelector{options}; }

}  // namespace gradwire::lossy
