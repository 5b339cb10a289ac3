#include "methods/policy/periodic.h"

#include "base/numeric/knapsack.h"
#include "methods/policy/method.h"

namespace gradwire::lossy {
namespace {

class PeriodicDecisions final : public Policy {
 public:
  explicit PeriodicDecisions(PeriodicPolicy policy) : policy_(std::move(policy)) {}

  std::optional<Request> request(std::uint64_t step) const override {
    if (step < policy_.first || (step - policy_.first) % policy_.every != 0) return std::nullopt;
    const bool is_fresh = (step - policy_.first) / policy_.every % policy_.refresh == 0;
    return Request{
        .estimates = is_fresh ? Request::Estimates::errors : Request::Estimates::missing,
        .timed_steps = std::min<std::size_t>(policy_.every - 1, 15),
    };
  }
  bool decide(Observations& seen, TensorPlan& plan) override {
    if (seen.tensors.empty()) return false;
    warning_ = policy_.decide(seen.tensors, median_times(seen.steps));
    for (const TensorChoice& tensor : seen.tensors)
      plan.tensors[tensor.key].candidate = tensor.candidate;
    return true;
  }
  std::string warning() const override { return warning_; }

 private:
  PeriodicPolicy policy_;
  std::string warning_;
};

}  // namespace

MethodPtr from_policy(const PeriodicPolicy& policy) {
  return std::make_unique<PolicyMethod>(std::make_unique<PeriodicDecisions>(policy),
                                        parse_candidates(policy.candidates, policy.defaults),
                                        policy.initial);
}

bool choose_within(std::span<TensorChoice> tensors, double Estimate::* limited, double limit) {
  const auto minimised = limited == &Estimate::bytes ? &Estimate::squared_error : &Estimate::bytes;
  std::vector<knapsack::Group> groups(tensors.size());
  for (std::size_t i = 0; i < tensors.size(); ++i)
    for (const Estimate& estimate : tensors[i].estimates)
      groups[i].push_back({.weight = estimate.*limited, .cost = estimate.*minimised});
  constexpr std::size_t kStates = 512;  // bounds the time that a decision adds to its step
  const auto choice = knapsack::solve(groups, limit, kStates);
  if (!choice) return false;
  for (std::size_t i = 0; i < tensors.size(); ++i) tensors[i].candidate = (*choice)[i];
  return true;
}

}  // namespace gradwire::lossy
