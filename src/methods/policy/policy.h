// A policy chooses, during training, one of several candidate methods for each tensor.
#pragma once

#include <algorithm>
#include <map>

#include "methods/policy/planner.h"

namespace gradwire::lossy {

/// What a candidate would do to one tensor's gradient in one step.
struct Estimate {
  double squared_error = 0;
  double bytes = 0;        ///< that a rank sends to all its peers
  double codec_s = 0;      ///< that a rank encodes and decodes for a sample
  double timed_bytes = 0;  ///< the size of that sample
};

struct TensorChoice {
  std::uint64_t key = 0;
  double bytes = 0, bucket_bytes = 0;  ///< uncompressed
  std::vector<Estimate> estimates;     ///< by candidate; the largest of all ranks
  std::size_t candidate = 0;
};

struct Assignment {
  std::size_t candidate = 0;
  std::uint32_t partitions = 0;  ///< see BucketTensor
  friend bool operator==(const Assignment&, const Assignment&) = default;
};

struct TensorPlan {
  std::size_t fallback = 0;  ///< the candidate of the tensors that are not listed
  std::map<std::uint64_t, Assignment> tensors;
  friend bool operator==(const TensorPlan&, const TensorPlan&) = default;
};

inline TensorPlan uniform_plan(std::size_t candidate) {
  return {.fallback = candidate, .tensors = {}};
}

inline Assignment assignment_of(const TensorPlan& plan, std::uint64_t key) {
  const auto found = plan.tensors.find(key);
  return found == plan.tensors.end() ? Assignment{.candidate = plan.fallback} : found->second;
}

constexpr std::size_t kMostTimedSteps = 64;

/// What ranks measure and combine for a decision.
struct Request {
  enum class Estimates : std::uint8_t { none, missing, errors, costs };
  Estimates estimates = Estimates::none;  ///< `missing`: errors, of tensors that have none yet
  std::size_t timed_steps = 0;            ///< that precede the deciding one
};

/// The same on all ranks.
struct Observations {
  std::vector<TensorChoice> tensors;  ///< without those that have no usable gradient
  /// Oldest first: the slowest rank's step_s, and the least of the rest, which omits stragglers.
  std::vector<StepTimes> steps;
};

inline constexpr std::array kTimeFields{
    &StepTimes::step_s,    &StepTimes::exchange_s, &StepTimes::wait_s,
    &StepTimes::exposed_s, &StepTimes::last_s,
};

/// Ignores the odd pause for evaluation or a checkpoint. All 0 if no step was measured.
inline StepTimes median_times(std::vector<StepTimes> steps) {
  std::erase_if(steps, [](const StepTimes& times) { return times.step_s == 0; });
  StepTimes median;
  if (steps.empty()) return median;
  for (const auto field : kTimeFields) {
    std::ranges::sort(steps, {}, field);
    median.*field = steps[(steps.size() - 1) / 2].*field;
  }
  return median;
}

/// All ranks make the same calls, so a policy must depend on nothing else.
class Policy {
 public:
  Policy() = default;
  virtual ~Policy() = default;
  Policy(const Policy&) = delete;
  Policy(Policy&&) = delete;
  Policy& operator=(const Policy&) = delete;
  Policy& operator=(Policy&&) = delete;

  /// A step with a request ends in `decide`, any other in `advance`.
  virtual std::optional<Request> request(std::uint64_t step) const = 0;
  /// Returns whether `plan` is now one to keep in checkpoints.
  virtual bool decide(Observations& seen, TensorPlan& plan) = 0;
  virtual void advance(const TensorPlan& /*plan*/) {}
  /// A plan that replaces the chosen one in this step, to be timed.
  virtual const TensorPlan* trial() const { return nullptr; }
  /// The step was not applied.
  virtual void interrupt() {}
  /// A checkpoint was loaded; `plan` is null if it had none.
  virtual void resume(const TensorPlan* /*plan*/) {}

  virtual PolicyStatus status() const { return {}; }
  virtual std::string warning() const { return {}; }
};

}  // namespace gradwire::lossy
