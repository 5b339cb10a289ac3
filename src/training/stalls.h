// Keeps a loop that skips large gradients from skipping for ever.
//
// A delivered mean includes the residual, so it can exceed the loop's limit on an ordinary batch.
// Taking the pass back restores that residual, and the next mean exceeds the limit again. Only a
// smaller residual ends such a stall.
//
// A loop that discards passes on purpose can show the same norms, so they only justify a *trial*:
// one step is computed with part of the state withheld. If the loop discards that step too, it is
// taken back like any other, and nothing has changed. If the loop applies it, that may be chance,
// so the withheld part returns. It is dropped only once trials have ended series of two different
// lengths.
//
// All inputs are values on which the ranks of an exchange have agreed, so they reach the same
// decisions. Under HSDP and tensor parallelism, each shard has its own exchange and its own state.
#pragma once

#include "training/clipping.h"

namespace gradwire::training {

struct Trial {
  double share = 1;  ///< The step sees this part of the state.
  bool drops_rest = false;
};

class Stalls {
 public:
  /// Until the first step, every discarded mean is large, unless there are no residuals yet.
  Stalls(const Tensors& tensors, bool has_residuals)
      : tensors_(&tensors), has_residuals_(has_residuals), series_(tensors.size()) {}

  /// Returns the trial of a tensor's current step, if it has one.
  std::optional<Trial> trial(std::size_t t) const;
  /// Takes the norms of the means that a step has applied.
  void note_applied(const Norms& norms);
  /// Takes the norms of an ordinary batch's means.
  void note_discarded(const Norms& norms);
  std::int64_t checksum() const;

  void save(History& history) const;
  void load(const History& history);

 private:
  /// What the loop has done with one tensor's means. Checkpoints have these fields in this order.
  struct Series {
    double applied = 0;    ///< This is the norm of the last mean that the loop has applied.
    double habit = 0;      ///< The loop discards up to so many passes before every step.
    double ended_at = 0;   ///< This is the length of the last series that a trial has ended.
    double has_limit = 0;  ///< Trials have ended series of different lengths.
    // These describe the discards since the last step.
    double discards = 0;
    double large = 0;  ///< So many of the latest were trials, or exceeded the last applied mean.
  };

  static double patience_of(const Series& series);
  static std::optional<Trial> trial_of(const Series& series);
  static Series after_step(const Series& series, double norm);
  Series& series_of(std::size_t t);

  const Tensors* tensors_;
  bool has_residuals_;
  std::vector<std::optional<Series>> series_;
};

}  // namespace gradwire::training
