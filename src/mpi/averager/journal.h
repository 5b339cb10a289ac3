// What a loop has told a lossy method since its last step began. A rank that has joined runs no
// loop, so it replays the leading rank's journal, and the state that the ranks share stays equal.
// Replaying what a rank has already been told changes nothing.
#pragma once

#include <utility>

#include "base/bytes.h"
#include "mpi/averager/observer.h"

namespace gradwire::mpi {

class TrainingMethod;

class Journal {
 public:
  // These record the calls of TrainingMethod with the same names.
  void set_optimizer(const OptimizerSettings& settings, std::optional<std::size_t> parameter);
  void set_loss_scale(std::optional<double> scale);
  void watch(std::span<const std::size_t> held);
  /// The gradients have norms in place of their values.
  void note_left(std::span<const SeenGradient> gradients);
  void note_applied(std::span<const Observer::Applied> gradients);
  void discard();

  const Bytes& bytes() const noexcept { return bytes_; }
  void clear() noexcept { bytes_.clear(); }
  /// `means` is this rank's buffer of the last step.
  static void replay(ByteSpan bytes, TrainingMethod& method, std::span<std::uint8_t> means);

 private:
  Bytes bytes_;
};

}  // namespace gradwire::mpi
