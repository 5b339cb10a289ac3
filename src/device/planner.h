// The policy "auto" on a GPU: whether the kernels or plain NCCL make a job's steps faster.
//
// It times a few plain steps, which tell the link's speed. If coding could pay there, it tries a
// few coded ones, which tell the gradients' size. It then keeps coding only if that pays at the
// kernels' measured speed, and if the steps were not slower, as they can be where the backward pass
// hides all communication.
#pragma once

#include <limits>

#include "methods/policy/planner.h"

namespace gradwire::device {

/// Each rank has one, and makes the same calls as on a Planner, whose first two candidates it has.
class DevicePlanner {
 public:
  /// `coding_s`: the slowest rank's measure_kernels.
  DevicePlanner(PlannerOptions options, double coding_s);

  std::size_t candidate() const;
  /// Counts what has left the node in this step, and what plain NCCL would have sent.
  void note_bytes(std::uint64_t sent, std::uint64_t plain);

  bool decides() const;
  std::vector<std::int64_t> numbers() const;
  void end_step(const StepTimes& times, std::span<const std::int64_t> combined);
  void fail_step();

  PolicyStatus status() const;
  std::vector<std::uint8_t> save() const;
  void load(std::span<const std::uint8_t> bytes);

 private:
  enum class Stage : std::uint8_t { plain, coded, settled };
  /// The best of a stage's timed steps, since noise only adds time.
  struct Best {
    double step_s = std::numeric_limits<double>::infinity();
    double link_s = std::numeric_limits<double>::infinity();
    double size_fraction = std::numeric_limits<double>::infinity();
  };

  void begin(Stage stage);
  bool pays(double size_fraction) const;
  void decide(bool codes, double step_s, std::string reason);

  PlannerOptions options_;
  double coding_s_;
  Stage stage_ = Stage::plain;
  std::uint64_t steps_ = 0;  ///< in this stage
  std::uint64_t sent_bytes_ = 0, plain_bytes_ = 0;
  Best own_, plain_;
  std::optional<bool> codes_;
  PolicyStatus status_;
};

}  // namespace gradwire::device
