// Finds spikes in the gradients that enter error feedback on this rank.
//
// A sparse mean shows little of a spike, so the method measures each gradient that it adds. If that
// is far larger than usual, it first copies the tensor's residual and momentum. The spike can then
// be cut or taken back without touching the gradients before it. The copy is freed when the next
// step begins.
#pragma once

#include "training/history.h"
#include "training/recent.h"
#include "training/tensors.h"

namespace gradwire::training {

class Spikes {
 public:
  /// The norm of a step's gradients, and the usual one of as many passes.
  struct Norms {
    double incoming = 0;
    double usual = 0;
  };

  explicit Spikes(const Tensors& tensors) : tensors_(&tensors), records_(tensors.size()) {}

  void begin_pass(const Flags& accumulates);
  /// Without a history every gradient is copied, which costs nothing at the start of a run.
  void watch(std::size_t t, bool may_copy);
  /// Call it once the method has added the gradient.
  void measure(std::size_t t);
  /// Tells whether a pass of this step had one in all its tensors together.
  bool sees_spike() const;
  void end_pass();
  Norms norms() const;
  /// It is 0 for a tensor whose gradient enters no residual on this rank.
  double usual_size(std::size_t t) const { return records_[t].history.lower_median(); }

  /// Scales a tensor's spike, if it had one. That is final.
  void cut(std::size_t t, double factor);
  /// A pass that does not count says nothing about the usual size.
  void take_back(std::size_t t);

  void save(History& history, const Flags& is_discarded) const;
  void load(const History& history);

 private:
  /// Sums over a tensor's passes since its optimizer's last step.
  struct Step {
    bool has_begun = false;
    double size = 0;
    double usual = 0;
    std::size_t recorded = 0;  ///< So many of the passes are in the history.
  };
  struct Record {
    Recent history;
    Step step;
    // These belong to the current pass, and are 0 if they are unknown.
    double usual = 0;
    double size = 0;
  };

  const Tensors* tensors_;
  std::vector<Record> records_;
  bool has_seen_ = false;  ///< An earlier pass of this step had a spike.
};

}  // namespace gradwire::training
