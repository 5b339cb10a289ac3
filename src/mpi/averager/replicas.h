// Keeps the ranks' replicas equal. Beside the last bucket of each step, the leading rank sends a
// parcel with the options and buffers that have changed, and at times a sample of its weights. Each
// rank compares that with its own, and its finding rides in the bucket's vote.
#pragma once

#include "mpi/averager/mirror.h"
#include "mpi/averager/weight_sample.h"

namespace gradwire::mpi {

class Replicas {
 public:
  /// The layout must outlive it.
  explicit Replicas(const Layout& layout) : weights_(layout) {}

  // See GradientAverager.
  void set_options(std::vector<SharedOption> options) noexcept { options_ = std::move(options); }
  WeightSample& weights() noexcept { return weights_; }
  void note_buffers(std::vector<ByteSpan> buffers) noexcept { buffers_ = std::move(buffers); }
  ByteSpan buffer(std::size_t index) const;

  /// Returns the parcel of the leading rank.
  Bytes pack(unsigned rank) const;
  /// Takes that on every rank, and describes how this rank differs from it, if it does.
  std::optional<std::string> unpack(ByteSpan parcel);
  void end_step(bool has_succeeded) noexcept;

 private:
  std::optional<std::string> option_difference(unsigned leader) const;

  std::vector<SharedOption> options_;
  WeightSample weights_;
  std::optional<std::vector<ByteSpan>> buffers_;  ///< These are of the current step.
  Mirror leaders_options_;                        ///< An entry has the value, and then the name.
  Mirror leaders_buffers_;
};

}  // namespace gradwire::mpi
