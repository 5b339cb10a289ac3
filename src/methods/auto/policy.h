// The policy "auto". A measurement profiles a few steps and fits the cost model. The plans that are
// predicted to gain then take turns, so that a drift in the machine's speed affects all alike.
// Lossless plans that the noise does not let it tell apart get further rounds of turns.
#pragma once

#include "methods/policy/policy.h"

namespace gradwire::lossy {

class AutoPolicy final : public Policy {
 public:
  /// With `is_lossy`, candidate 2 is a lossy method, whose `warmup` steps are not measured.
  explicit AutoPolicy(PlannerOptions options, bool is_lossy = false, std::uint64_t warmup = 0);

  std::optional<Request> request(std::uint64_t step) const override;
  bool decide(Observations& seen, TensorPlan& plan) override;
  void advance(const TensorPlan& plan) override;
  const TensorPlan* trial() const override;
  void interrupt() override;
  void resume(const TensorPlan* plan) override;
  PolicyStatus status() const override { return status_; }

 private:
  enum class Phase : std::uint8_t { pause, profile, trial };
  struct Contender {
    TensorPlan plan;
    double predicted_s = 0, measured_s = 0;
    std::vector<StepTimes> turns = {};  // NOLINT: designated initializers may then omit it
  };

  void enter(Phase phase);
  double seconds_per_byte(const Observations& seen, double exchange_s);
  void select_contenders(const Observations& seen);
  void record_turns(std::span<const StepTimes> steps);
  Contender leader() const;
  /// Drops the contenders that have clearly lost. Returns whether the rest need another round.
  bool narrow_contenders();
  void settle(const Contender& winner);
  void pause_with(const TensorPlan& plan);
  /// A switch to or from a lossy method delivers residuals and allocates, so that step is untimed.
  std::size_t turn_steps() const { return is_lossy_ ? 2 : 1; }
  std::size_t trial_steps() const;
  std::string name_of(const TensorPlan& plan) const;
  void append_time(std::string& text, const Contender& contender) const;
  double gain_percent(double step_s) const;

  PlannerOptions options_;
  bool is_lossy_;
  std::uint64_t warmup_;
  Phase phase_ = Phase::pause;
  std::uint64_t step_ = 0;   ///< within the phase
  std::uint64_t pause_ = 0;  ///< 0: for ever
  bool has_chosen_ = false;
  double plain_s_per_byte_ = 0;  ///< when the link was last profiled without compression
  Contender profiled_;
  std::vector<Contender> contenders_;
  std::string predictions_;
  std::string dropped_;  ///< the times of the contenders that have left this trial
  PolicyStatus status_;
};

}  // namespace gradwire::lossy
