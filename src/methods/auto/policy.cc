#include "methods/auto/policy.h"

#include "base/fail.h"
#include "methods/auto/cost_model.h"

namespace gradwire::lossy {
namespace {

constexpr std::uint64_t kStartupSteps = 3;  // DDP rebuilds its buckets after the first one
constexpr std::uint64_t kFirstPause = 500;
constexpr std::size_t kProfiledSteps = 3;
constexpr std::size_t kTrialTurns = 6;  // per plan; the first does not count
constexpr std::size_t kMostRounds = 3;  // of that many turns
constexpr double kClearShare = 0.8;     // of the turns, which the leader must win
constexpr double kTriedGain = 0.03;     // of a step, as predicted
constexpr double kKeptGain = 0.02;      // of a step, as measured
constexpr double kHopeless = 3;         // times the best prediction

/// Only communication that the backward pass does not hide can be saved.
double predict_step_s(const StepTimes& profiled, double exchange_s) {
  const double last_share = profiled.exchange_s > 0 ? profiled.last_s / profiled.exchange_s : 1;
  const double saved_s =
      std::min(profiled.exchange_s - exchange_s, profiled.exposed_s - last_share * exchange_s);
  return std::max(profiled.step_s - saved_s, exchange_s);
}

/// Compression has to beat an uncompressed plan by a margin.
double handicapped_s(const TensorPlan& plan, double step_s) {
  return step_s * (plan.fallback == 0 ? 1 - kKeptGain : 1);
}

}  // namespace

AutoPolicy::AutoPolicy(PlannerOptions options, bool is_lossy, std::uint64_t warmup)
    : options_(std::move(options)), is_lossy_(is_lossy), warmup_(warmup) {
  AutoPolicy::resume(nullptr);
}

void AutoPolicy::resume(const TensorPlan* plan) {
  enter(Phase::pause);
  has_chosen_ = false;
  plain_s_per_byte_ = 0;
  pause_ = kStartupSteps + warmup_;
  status_.spec = options_.names[is_lossy_ ? 2 : options_.guess];
  status_.reason = "not measured yet";
  if (plan != nullptr) pause_with(*plan);
}

void AutoPolicy::enter(Phase phase) {
  phase_ = phase;
  step_ = 0;
}

std::size_t AutoPolicy::trial_steps() const {
  static_assert(kTrialTurns * 2 * 5 <= kMostTimedSteps, "five plans, with two steps per turn");
  return kTrialTurns * turn_steps() * contenders_.size();
}

std::optional<Request> AutoPolicy::request(std::uint64_t /*step*/) const {
  if (phase_ == Phase::profile && step_ == kProfiledSteps)
    return Request{.estimates = Request::Estimates::costs, .timed_steps = kProfiledSteps};
  if (phase_ == Phase::trial && step_ == trial_steps())
    return Request{.timed_steps = trial_steps()};
  return std::nullopt;
}

const TensorPlan* AutoPolicy::trial() const {
  if (phase_ == Phase::pause) return nullptr;
  if (phase_ == Phase::profile) return &profiled_.plan;
  const std::size_t turn = std::min<std::size_t>(step_, trial_steps() - 1) / turn_steps();
  return &contenders_[turn % contenders_.size()].plan;
}

void AutoPolicy::advance(const TensorPlan& plan) {
  ++step_;
  if (phase_ != Phase::pause || step_ != pause_) return;
  // An uncompressed step can take as long as a hundred lossy ones, so they are profiled only once.
  profiled_.plan = is_lossy_ && plain_s_per_byte_ > 0 ? plan : uniform_plan(0);
  enter(Phase::profile);
}

void AutoPolicy::interrupt() {
  // With a lossy method this is usually a loss scaler's overflow, which may recur before a
  // measurement could end. The step is then simply repeated.
  if (phase_ != Phase::pause && !is_lossy_) enter(Phase::profile);
}

bool AutoPolicy::decide(Observations& seen, TensorPlan& plan) {
  if (phase_ == Phase::profile) {
    select_contenders(seen);
    if (std::ranges::any_of(contenders_,
                            [this](const Contender& one) { return one.plan != profiled_.plan; })) {
      enter(Phase::trial);
      return false;
    }
    status_.reason = "nothing is predicted to gain enough";
  } else {
    record_turns(seen.steps);
    if (!is_lossy_ && narrow_contenders()) {
      enter(Phase::trial);
      return false;
    }
    std::string times = dropped_;
    for (const Contender& contender : contenders_) append_time(times, contender);
    status_.reason = "measured " + times;
    if (is_lossy_) contenders_.push_back(profiled_);  // in case it was left out as hopeless
  }
  const Contender winner = phase_ == Phase::trial ? leader() : profiled_;
  plan = winner.plan;
  settle(winner);
  return true;
}

double AutoPolicy::seconds_per_byte(const Observations& seen, double exchange_s) {
  double bytes = 0;
  for (const TensorChoice& tensor : seen.tensors)
    bytes += tensor.estimates[assignment_of(profiled_.plan, tensor.key).candidate].bytes;
  const double measured = exchange_s / std::max(bytes, 1.0);
  if (profiled_.plan.fallback == 0) plain_s_per_byte_ = measured;
  return std::min(measured, plain_s_per_byte_);  // coding and latency dominate small messages
}

void AutoPolicy::select_contenders(const Observations& seen) {
  const StepTimes times = median_times(seen.steps);
  profiled_.predicted_s = profiled_.measured_s = times.step_s;
  contenders_.assign(1, profiled_);
  predictions_.clear();
  dropped_.clear();
  if (seen.tensors.empty()) return;
  const AffineCost send{
      .fixed_s = options_.message_s,
      .per_byte_s = seconds_per_byte(seen, times.exchange_s),
  };
  const CostModel model(seen.tensors, send, options_.piece_bytes, is_lossy_ ? 2 : 3);
  std::vector<TensorPlan> plans{
      uniform_plan(0),
      uniform_plan(1),
      uniform_plan(2),
      model.best_plan(),
  };
  if (!options_.plans_tensors || plans.back().tensors.empty()) plans.pop_back();
  std::erase(plans, profiled_.plan);
  for (const TensorPlan& plan : plans) {
    const double step_s = predict_step_s(times, model.exchange_s(plan));
    predictions_ += formatted("{}{} {:+.1f} %", predictions_.empty() ? "" : ", ", name_of(plan),
                              gain_percent(step_s));
    // Not compressing only has to draw level.
    if (step_s < times.step_s * (plan.fallback == 0 ? 1 + kTriedGain : 1 - kTriedGain))
      contenders_.push_back({.plan = plan, .predicted_s = step_s});
  }
  if (!is_lossy_) return;
  const double best_s =
      std::ranges::min_element(contenders_, {}, &Contender::predicted_s)->predicted_s;
  std::erase_if(contenders_,
                [best_s](const Contender& one) { return one.predicted_s > kHopeless * best_s; });
}

void AutoPolicy::record_turns(std::span<const StepTimes> steps) {
  for (std::size_t i = 0; i < contenders_.size(); ++i) {
    Contender& contender = contenders_[i];
    for (std::size_t turn = 1; turn < kTrialTurns; ++turn)
      contender.turns.push_back(steps[(turn * contenders_.size() + i + 1) * turn_steps() - 1]);
    contender.measured_s = median_times(contender.turns).step_s;
    if (contender.plan == profiled_.plan) profiled_.measured_s = contender.measured_s;
  }
}

AutoPolicy::Contender AutoPolicy::leader() const {
  return *std::ranges::min_element(contenders_, {}, [](const Contender& one) {
    return handicapped_s(one.plan, one.measured_s);
  });
}

bool AutoPolicy::narrow_contenders() {
  const Contender best = leader();
  const std::size_t turns = best.turns.size();
  const auto has_lost = [&best, turns](const Contender& one) {
    double lost = 0;
    for (std::size_t turn = 0; turn < turns; ++turn)
      if (handicapped_s(one.plan, one.turns[turn].step_s) >=
          handicapped_s(best.plan, best.turns[turn].step_s))
        ++lost;
    return one.plan != best.plan && lost >= kClearShare * static_cast<double>(turns);
  };
  if (turns == kMostRounds * (kTrialTurns - 1) ||
      std::ranges::count_if(contenders_, has_lost) + 1 == std::ssize(contenders_))
    return false;
  for (const Contender& contender : contenders_)
    if (has_lost(contender)) append_time(dropped_, contender);
  std::erase_if(contenders_, has_lost);
  return true;
}

void AutoPolicy::settle(const Contender& winner) {
  pause_with(winner.plan);
  ++status_.decisions;
  status_.predicted_step_s = winner.predicted_s;
  status_.summary =
      formatted("auto: {}, {:.1f} ms per step, gains {:.1f} %: {}; predicted gains: {}",
                name_of(winner.plan), 1e3 * winner.measured_s, gain_percent(winner.measured_s),
                status_.reason, predictions_.empty() ? "none, nothing can be coded" : predictions_);
}

void AutoPolicy::pause_with(const TensorPlan& plan) {
  enter(Phase::pause);
  pause_ = has_chosen_ ? options_.every : std::min(kFirstPause, options_.every);
  has_chosen_ = true;
  status_.spec = options_.names[plan.fallback];
}

std::string AutoPolicy::name_of(const TensorPlan& plan) const {
  return options_.names[plan.fallback] + (plan.tensors.empty() ? "" : " planned per tensor");
}

void AutoPolicy::append_time(std::string& text, const Contender& contender) const {
  text += formatted("{}{} {:.1f} ms", text.empty() ? "" : ", ", name_of(contender.plan),
                    1e3 * contender.measured_s);
}

double AutoPolicy::gain_percent(double step_s) const {
  return profiled_.measured_s > 0 ? 100 * (1 - step_s / profiled_.measured_s) : 0;
}

}  // namespace gradwire::lossy
