#include "device/planner.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "training/link.h"

namespace gradwire::device {
namespace {

// DDP rebuilds its buckets in the second step, and a new bucket's first exchange only measures.
constexpr std::uint64_t kUntimedSteps = 2;
constexpr std::uint64_t kTimedSteps = 3;
/// Gradients change most in a job's first steps.
constexpr std::uint64_t kFirstPause = 500;
/// Autocast gradients with many zeros shrink so far.
constexpr double kLeastFraction = 0.25;

std::int64_t in_units(double value, double unit) {
  return std::llround(std::min(value / unit, 1e18));
}

}  // namespace

DevicePlanner::DevicePlanner(PlannerOptions options, double coding_s)
    : options_(std::move(options)), coding_s_(coding_s) {}

std::size_t DevicePlanner::candidate() const {
  return stage_ == Stage::coded || (stage_ == Stage::settled && codes_.value_or(false)) ? 1 : 0;
}

void DevicePlanner::note_bytes(std::uint64_t sent, std::uint64_t plain) {
  sent_bytes_ += sent;
  plain_bytes_ += plain;
}

bool DevicePlanner::decides() const {
  return stage_ != Stage::settled && steps_ == kUntimedSteps + kTimedSteps;
}

std::vector<std::int64_t> DevicePlanner::numbers() const {
  if (!decides()) return {};
  // The rank that comes last waits for no other, so its time is the link's.
  return {
      in_units(own_.step_s, 1e-9),
      -in_units(own_.link_s, 1e-15),
      in_units(own_.size_fraction, 1e-6),
  };
}

void DevicePlanner::end_step(const StepTimes& times, std::span<const std::int64_t> combined) {
  const auto sent = static_cast<double>(std::exchange(sent_bytes_, 0));
  const auto plain = static_cast<double>(std::exchange(plain_bytes_, 0));
  if (!decides()) {
    if (steps_++ >= kUntimedSteps && plain > 0) {
      own_.step_s = std::min(own_.step_s, times.step_s);
      own_.link_s = std::min(own_.link_s, times.exchange_s / plain);
      own_.size_fraction = std::min(own_.size_fraction, sent / plain);
    }
    const std::uint64_t pause =
        status_.decisions > 1 ? options_.every : std::min(options_.every, kFirstPause);
    if (stage_ == Stage::settled && steps_ == pause) begin(Stage::plain);
    return;
  }
  if (combined.size() != 3) fail(ErrorKind::corrupt, "auto: the ranks have not voted alike");
  const Best all{
      .step_s = 1e-9 * static_cast<double>(combined[0]),
      .link_s = -1e-15 * static_cast<double>(combined[1]),
      .size_fraction = 1e-6 * static_cast<double>(combined[2]),
  };
  if (stage_ == Stage::plain) plain_ = all;
  const std::string speeds = formatted("the link carries {:.3g} GB/s and the GPU codes {:.3g} GB/s",
                                       1e-9 / plain_.link_s, 1e-9 / coding_s_);
  if (stage_ == Stage::plain) {
    pays(kLeastFraction) ? begin(Stage::coded) : decide(false, all.step_s, speeds);
    return;
  }
  const bool codes = pays(all.size_fraction) && all.step_s < plain_.step_s;
  decide(
      codes, codes ? all.step_s : plain_.step_s,
      formatted("{}; with {:.0f}% of the bytes a step took {:.3g} ms, and without coding {:.3g} ms",
                speeds, 100 * all.size_fraction, 1e3 * all.step_s, 1e3 * plain_.step_s));
}

bool DevicePlanner::pays(double size_fraction) const {
  return training::coding_pays({
      .link_s = plain_.link_s,
      .coding_s = coding_s_,
      .size_fraction = size_fraction,
  });
}

void DevicePlanner::decide(bool codes, double step_s, std::string reason) {
  codes_ = codes;
  begin(Stage::settled);
  ++status_.decisions;
  status_.spec = options_.names[candidate()];
  status_.summary = formatted("auto: {}, because {}", status_.spec, reason);
  status_.reason = std::move(reason);
  status_.predicted_step_s = step_s;
}

void DevicePlanner::begin(Stage stage) {
  stage_ = stage;
  steps_ = 0;
  own_ = {};
}

void DevicePlanner::fail_step() {
  sent_bytes_ = plain_bytes_ = 0;
  if (stage_ != Stage::settled) begin(Stage::plain);
}

PolicyStatus DevicePlanner::status() const {
  PolicyStatus status = status_;
  status.is_measuring = stage_ != Stage::settled;
  return status;
}

std::vector<std::uint8_t> DevicePlanner::save() const {
  if (!codes_) return {};
  return {static_cast<std::uint8_t>(*codes_)};
}

void DevicePlanner::load(std::span<const std::uint8_t> bytes) {
  if (bytes.size() != 1) fail(ErrorKind::corrupt, "auto: a saved choice has one byte");
  codes_ = bytes[0] != 0;
  begin(Stage::settled);
  status_.spec = options_.names[candidate()];
  status_.reason = "from the checkpoint";
}

}  // namespace gradwire::device
