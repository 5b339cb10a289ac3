// Keeps what a Probe has begun to read until training::Loop needs it.
#pragma once

#include <memory>
#include <mutex>
#include <set>

#include "training/probe.h"
#include "training/sums.h"

namespace gradwire::training {

/// What some optimizers' steps were given.
struct Steps {
  std::vector<std::vector<Sums::Sample>> samples;  ///< They are of tensors that were cleared.
  Norms measured;  ///< These are of the gradients that the pass has left, where they are needed.
  std::vector<Norms> applied;
};

/// Any thread may call it. A Later may need Python's lock, so it is called and destroyed under no
/// other, and the caller must hold none.
class Readings {
 public:
  /// Takes what a pass has left.
  void note_pass(Later<Samples> samples, Later<Norms> measured);
  void note_step(Later<Samples> samples, Later<Norms> norms);
  /// Returns the last pass's samples of tensors that the loop has cleared, each once.
  Samples take_cleared(const Numbers& tensors);
  /// Call it before the next `note_pass`.
  Steps take_steps();
  void begin_pass();
  void clear();

 private:
  struct Step {
    Later<Samples> samples;
    Later<Norms> norms;
  };

  /// Returns the samples of the last pass that are still in `.grad`.
  Samples last();
  template <typename Value>
  Value replace(Value& member, Value value);

  std::mutex mutex_;
  std::shared_ptr<const Later<Samples>> last_;
  std::set<std::size_t> gone_;
  std::shared_ptr<const Later<Norms>> measured_;
  std::vector<std::unique_ptr<Step>> steps_;
};

}  // namespace gradwire::training
