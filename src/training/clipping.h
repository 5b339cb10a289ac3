// Keeps a gradient spike that the loop has clipped from coming back out of the residual.
//
// A steady factor between the mean that was delivered and the gradient that was applied needs no
// correction, since it scales residuals too when they are sent. So the norms of both are followed,
// and a spike is clipped if the loop has scaled it down more than some step before it. The loop
// sees only the part that was sent, so its factor, the *cut*, is too mild for the rest; see
// `factor`.
#pragma once

#include "training/spikes.h"

namespace gradwire::training {

/// Tensors by number, each with a norm.
using Norms = std::vector<std::pair<std::size_t, double>>;

class Clipping {
 public:
  /// What an optimizer was given, compared with the means that were delivered for it.
  struct Step {
    double applied = 0;  ///< This is its norm.
    double ratio = 0;    ///< This is that norm over the means'.
    /// The ratio is 1 if the loop edits nothing, unlike that of a shard or a sum of several means.
    bool is_exact = false;
    Norms cuts;  ///< After a spike, this has them as far as this rank can tell; 1 means no cut.
  };

  explicit Clipping(const Tensors& tensors) : tensors_(&tensors), records_(tensors.size()) {}

  /// Tells whether the last step had a spike, alike on all ranks.
  bool is_spike() const noexcept { return is_spike_; }
  void set_spike(bool is_spike) noexcept { is_spike_ = is_spike; }

  void begin_pass(const Flags& accumulates);
  void note_mean(std::size_t t, double norm);
  bool sees_spike() const;
  void end_pass(const Spikes::Norms& incoming);

  /// An inexact gradient is not the last mean, but a shard of it or the sum of several.
  bool is_inexact(std::size_t t) const { return records_[t].is_inexact; }
  void set_inexact(std::size_t t, bool is_inexact) { records_[t].is_inexact = is_inexact; }
  /// Takes the norms of such gradients, from before the loop could change them.
  void note_measured(const Norms& norms);

  /// Takes the norms that an optimizer was given. The result is empty if they say nothing.
  std::optional<Step> note_step(const Norms& applied, bool sums_elsewhere);
  /// Returns by what to scale the spike in this rank's residual. It then counts as many usual
  /// gradients as the optimizer was given, and at least as one.
  double factor(double cut) const;
  /// Returns the cuts on which all ranks agree. It is a collective after a spike.
  Norms take_cuts(const Maximum& maximum);

  void save(History& history) const;
  void load(const History& history);

 private:
  struct Record {
    std::optional<double> delivered;  ///< It adds up the means since the last optimizer step.
    std::optional<double> measured;
    std::optional<double> cut;
    bool is_inexact = false;
  };

  double total() const;

  const Tensors* tensors_;
  std::vector<Record> records_;
  bool is_spike_ = false;
  bool accumulates_ = false;
  Recent norms_;                          ///< Recent steps have delivered these.
  std::map<std::size_t, Recent> ratios_;  ///< An optimizer's first tensor is their key.
  double growth_ = 1;   ///< This is the step's incoming gradient over the usual one.
  double visible_ = 1;  ///< The loop could see so much of that growth.
};

}  // namespace gradwire::training
