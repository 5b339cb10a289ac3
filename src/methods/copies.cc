#include "methods/copies.h"

#include <deque>

#include "methods/state.h"

namespace gradwire::lossy {
namespace {

bool depends_on_others(const exchange::LossyParameters& state, std::string_view name) {
  if (!state.copies.contains(name)) return false;
  const LossyMethod& method = state.methods.of(name);
  // sgc spans the model only because it averages all weights at once.
  if (method.spans_model()) return method.resync_interval() == 0;
  // In two shots, the owner of a range quantizes its mean, and owners follow the bucket's layout.
  return method.scatters() && !method.gathers(state.world) && !state.copies_have_same_layout;
}

/// An exact coder without any state. The tensor's own coder keeps what checkpoints hold.
TensorCoder stand_in_for(const TensorCoder& coder, const exchange::LossyCall& call) {
  Pipeline pipeline = coder.pipeline();
  pipeline.feedback = {.kind = feedback::FeedbackKind::none};
  pipeline.dense_below = UINT64_MAX;
  const auto shape = coder.shape();
  return {pipeline, coder.name(), {shape.begin(), shape.end()}, call.rank, call.world};
}

class PlanWithCopies {
 public:
  /// `copies`: indices of the bucket's tensors.
  PlanWithCopies(MethodRules& methods, std::vector<std::size_t> copies)
      : methods_(&methods), copies_(std::move(copies)) {}

  std::unique_ptr<Exchange> start(exchange::LossyCall call) {
    // A step before a method's `start` sends a tensor losslessly anyway, with its mean's momentum.
    std::vector<std::size_t> replaced = copies_;
    std::erase_if(replaced, [&call](std::size_t i) { return call.is_exact(call.tensors[i]); });
    if (!start_ || replaced != replaced_) plan(call, std::move(replaced));
    std::optional<Error> failure;
    try {
      for (const std::size_t i : replaced_) {
        call.check_finite(call.tensors[i]);
        call.deliver_residual(call.tensors[i]);
      }
    } catch (const Error& error) {
      failure = error;
    }
    call.tensors = tensors_;
    std::unique_ptr<Exchange> started = start_(call);
    if (failure) started->cancel(failure->kind(), failure->what());
    return started;
  }

 private:
  void plan(const exchange::LossyCall& call, std::vector<std::size_t> replaced) {
    replaced_ = std::move(replaced);
    tensors_.assign(call.tensors.begin(), call.tensors.end());
    stand_ins_.clear();
    for (const std::size_t i : replaced_)
      tensors_[i].coder = &stand_ins_.emplace_back(stand_in_for(*tensors_[i].coder, call));
    for (const std::size_t i : copies_)
      tensors_[i].stays_with_method = call.dtype != DType::f32 && call.world > 2;
    start_ = methods_->plan({.tensors = tensors_, .dtype = call.dtype, .world = call.world});
    call.buckets.clear();
  }

  MethodRules* methods_;
  std::vector<std::size_t> copies_, replaced_;
  std::deque<TensorCoder> stand_ins_;
  std::vector<exchange::LossyPart> tensors_;
  exchange::ExchangeFactory start_;
};

}  // namespace

void keep_copies_equal(LossyState& state, const std::vector<std::string>& names,
                       bool has_same_layout) {
  exchange::LossyParameters& parameters = exchange::LossyParameters::of(state);
  const std::scoped_lock lock(parameters.mutex);
  parameters.copies = {names.begin(), names.end()};
  parameters.copies_have_same_layout = has_same_layout;
  ++parameters.generation;
}

bool would_drift(const LossyState& state, std::string_view name) {
  return depends_on_others(exchange::LossyParameters::of(state), name);
}

}  // namespace gradwire::lossy

namespace gradwire::exchange {

ExchangeFactory plan_with_copies(LossyParameters& state, const LossyLayout& layout) {
  std::vector<std::size_t> copies;
  for (std::size_t i = 0; i < layout.tensors.size(); ++i)
    if (lossy::depends_on_others(state, layout.tensors[i].coder->name())) copies.push_back(i);
  if (copies.empty()) return state.methods.plan(layout);
  auto plan = std::make_shared<lossy::PlanWithCopies>(state.methods, std::move(copies));
  return std::bind_front(&lossy::PlanWithCopies::start, std::move(plan));
}

}  // namespace gradwire::exchange
