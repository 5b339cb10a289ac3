// In a decision step, ranks combine their estimates and times in an extra round of each bucket.
// Each then runs the policy on the same numbers, so no transport needs to know about policies.
#include "methods/policy/method.h"

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/lossy/mixed.h"
#include "exchange/lossy/rounds.h"
#include "exchange/protocol/stats.h"
#include "methods/policy/estimate.h"
#include "methods/policy/timing.h"
#include "methods/powersgd/method.h"

namespace gradwire::lossy {

using exchange::ExchangeFactory;
using exchange::LossyCall;
using exchange::LossyLayout;
using exchange::LossyPart;

namespace {

std::uint64_t tensor_key(std::string_view name) { return hash64(bytes_of(name)); }

/// A lossless candidate's index in Planner::codings.
std::uint32_t coding_of(const ParsedMethod& candidate) {
  return candidate.canonical == "none" ? 0 : 1;
}

Pipeline policy_pipeline(Pipeline pipeline) {
  pipeline.has_nan_option = false;  // which is the candidates', not the policy's
  return pipeline;
}

}  // namespace

class PolicyMethod::Rounds final : public exchange::LossyRounds {
 public:
  Rounds(const LossyCall& call, PolicyMethod& method, const ExchangeFactory& reduce)
      : LossyRounds(call),
        method_(&method),
        reduce_(&reduce),
        request_(method.runner_.request(call.step.step)) {
    const LossyPart& last = call.tensors.back();
    const std::uint64_t total = (last.first + last.n) * element_size(call.dtype);
    for (const LossyPart& part : call.tensors) {
      if (!request_ || part.coder->is_exact()) continue;
      const std::uint64_t key = tensor_key(part.coder->name());
      if (!method.runner_.include(*request_, key, call.bytes(part), total)) continue;
      keys_.push_back(key);
      parts_.push_back(part);
    }
    method.clock_.begin_exchange();
    start();
  }

 private:
  void prepare(std::size_t round) override {
    if (round > 0) return;
    const exchange::Timer timer(work_.stats.encode_s);
    // A candidate refuses only what it compresses, and the error must not depend on the plan.
    for (const LossyPart& part : work_.tensors)
      if (work_.is_exact(part) || !method_->is_lossy(part.coder->name())) work_.check_finite(part);
    if (!request_) return;
    const bool wants_costs = request_->estimates == Request::Estimates::costs;
    for (std::size_t i = 0; i < keys_.size(); ++i) {
      method_->runner_.estimate(keys_[i], [&] {
        return wants_costs ? method_->costs(parts_[i], work_)
                           : estimate_candidates(method_->candidates_, parts_[i], work_);
      });
    }
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (request_ && round == 0) {
      numbers_ = method_->runner_.numbers(*request_, keys_);
      return start_additive(Reduction::i64_max, numbers_, round);
    }
    return round == (request_ ? 1U : 0U) ? (*reduce_)(work_) : nullptr;
  }

  void finish() override {
    method_->clock_.end_exchange(stats().encode_s + stats().decode_s);
    if (request_) method_->runner_.accept(*request_, keys_, numbers_);
  }

  PolicyMethod* method_;
  const ExchangeFactory* reduce_;
  std::optional<Request> request_;
  std::vector<std::uint64_t> keys_;  ///< of the tensors to estimate
  std::vector<LossyPart> parts_;
  std::vector<std::int64_t> numbers_;
};

std::vector<ParsedMethod> parse_candidates(std::span<const std::string> specs, Defaults defaults) {
  std::vector<ParsedMethod> candidates;
  std::vector<LowRankOptions*> low_rank;
  unsigned max_rank = 0;
  for (const std::string& spec : specs) {
    if (spec == "none" || spec == "lossless(level=0)") {
      candidates.push_back({.canonical = spec, .method = nullptr});
      continue;
    }
    candidates.push_back(parse_method(spec, Use::training, defaults));
    if (LowRankOptions* options = low_rank_options(*candidates.back().method))
      max_rank = std::max(max_rank, low_rank.emplace_back(options)->matrix_rank);
  }
  for (LowRankOptions* options : low_rank) options->max_matrix_rank = max_rank;
  return candidates;
}

PolicyMethod::PolicyMethod(std::unique_ptr<Policy> policy, std::vector<ParsedMethod> candidates,
                           std::size_t initial)
    : LossyMethod(policy_pipeline(candidates[initial].method->pipeline())),
      candidates_(std::move(candidates)),
      initial_(candidates_[initial].method.get()),
      runner_(std::move(policy), candidates_.size(), initial, pipeline().start) {}

ExchangeFactory PolicyMethod::plan(const LossyLayout& /*layout*/) {
  return [this, bucket = std::make_shared<BucketPlan>()](const LossyCall& call) {
    return start(*bucket, call);
  };
}

void PolicyMethod::end_step(std::uint64_t step, bool applied) {
  const StepTimes times = clock_.end_step();
  has_delivered_residuals_ = applied && compresses_nothing();
  applied ? runner_.end_step(step, times) : runner_.fail_step();
}

std::optional<std::string> PolicyMethod::chosen_spec(std::string_view name) const {
  return candidates_[assignment_of(runner_.plan(), tensor_key(name)).candidate].canonical;
}

bool PolicyMethod::is_lossy(std::string_view name) const {
  return candidates_[assignment_of(runner_.plan(), tensor_key(name)).candidate].method != nullptr;
}

void PolicyMethod::load_shared_state(ByteSpan bytes) {
  runner_.load(bytes);
  clock_ = {};
  has_delivered_residuals_ = false;
}

std::string PolicyMethod::agreement() const {
  return formatted("plan {:016x}\n", runner_.plan_id());
}

bool PolicyMethod::compresses_nothing() const {
  return runner_.plan().tensors.empty() && candidates_[runner_.plan().fallback].canonical == "none";
}

bool PolicyMethod::is_plain(std::uint64_t step) const {
  return has_delivered_residuals_ && compresses_nothing() && !has_momentum() &&
         !runner_.request(step);
}

std::unique_ptr<Exchange> PolicyMethod::start(BucketPlan& bucket, LossyCall call) {
  std::vector<Assignment> assignments;
  for (const LossyPart& part : call.tensors) {
    const auto [candidate, partitions] =
        assignments.emplace_back(assignment_of(runner_.plan(), tensor_key(part.coder->name())));
    call.place.agreement = splitmix(splitmix(call.place.agreement + candidate) + partitions);
    // In every step, because loading or rolling back a tensor's state may undo it.
    const MethodPtr& method = candidates_[candidate].method;
    if (method && !part.coder->is_exact()) method->adopt(*part.coder);
  }
  if (assignments != bucket.assignments) {
    bucket.reduce = plan_assignments(call, assignments);
    bucket.assignments = std::move(assignments);
    call.buckets.clear();
  }
  return std::make_unique<Rounds>(call, *this, bucket.reduce);
}

ExchangeFactory PolicyMethod::plan_assignments(const LossyCall& call,
                                               std::span<const Assignment> assignments) const {
  const auto is_lossless = [this](const Assignment& one) {
    return !candidates_[one.candidate].method;
  };
  // Only the method's own exchange applies its momentum to exempt tensors.
  const bool moves_exempt = !has_momentum() && std::ranges::any_of(assignments, is_lossless);
  std::vector<std::size_t> groups(assignments.size());
  std::vector<BucketTensor> lossless;
  for (std::size_t i = 0; i < groups.size(); ++i) {
    const LossyPart& part = call.tensors[i];
    const bool moves = part.coder->is_exact() ? moves_exempt && !part.stays_with_method
                                              : is_lossless(assignments[i]);
    if (!moves) continue;
    groups[i] = 1;
    const auto shape = part.coder->shape();
    lossless.push_back({
        .shape = {shape.begin(), shape.end()},
        .group = 1 + coding_of(candidates_[assignments[i].candidate]),
        .partitions = assignments[i].partitions,
    });
  }
  const ExchangeOptions options{
      .groups = Planner::codings(),
      .piece_elements = static_cast<std::uint32_t>(PlannerOptions().piece_bytes) /
                        static_cast<std::uint32_t>(element_size(call.dtype)),
  };
  const LossyLayout layout{
      .tensors = {call.tensors.begin(), call.tensors.end()},
      .dtype = call.dtype,
      .world = call.world,
  };
  return plan_mixed(layout, groups, [&](std::size_t group, const LossyLayout& members) {
    return group == 0 ? plan_with_exempt(*initial_, members)
                      : exchange::plan_lossless(options, lossless);
  });
}

std::vector<Estimate> PolicyMethod::costs(const LossyPart& part, const LossyCall& call) {
  std::vector<Estimate> estimates;
  for (const ParsedMethod& candidate : candidates_) {
    if (!candidate.method) {
      const TensorView tensor{
          .dtype = call.dtype,
          .shape = part.coder->shape(),
          .data = elements_of(part),
      };
      estimates.push_back(time_lossless(Planner::codings()[coding_of(candidate)], tensor,
                                        Route::two_shot, call.world));
      continue;
    }
    MethodPtr& probe = probes_[candidate.canonical];
    if (!probe) {
      probe = parse_method(candidate.canonical, Use::training, candidate.defaults).method;
      probe->prepare(1);
    }
    const std::optional<Estimate> estimate = time_lossy(*probe, part, call);
    if (!estimate) return {};
    estimates.push_back(*estimate);
  }
  return estimates;
}

}  // namespace gradwire::lossy
