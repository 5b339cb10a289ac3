// Keeps the ranks' replicas equal. In each step, the leading rank broadcasts a message with the
// options and buffers that have changed, and at times a sample of its weights. Each rank compares
// that with its own, and reports a difference in the step's closing vote.
#pragma once

#include <algorithm>

#include "training/host/mirror.h"
#include "training/host/weight_sample.h"

namespace gradwire::training::host {

class Replicas {
 public:
  /// The layout must outlive it.
  explicit Replicas(const Layout& layout) : weights_(layout), strays_(layout.parameters().size()) {}

  // See GradientAverager.
  void set_options(std::vector<SharedOption> options) noexcept { options_ = std::move(options); }
  WeightSample& weights() noexcept { return weights_; }
  void note_buffers(std::vector<ByteSpan> buffers) noexcept { buffers_ = std::move(buffers); }
  ByteSpan buffer(std::size_t index) const;

  /// From now on, weights that differ fail no step. They are kept for `take_strays`.
  void tolerate_strays() noexcept { tolerates_strays_ = true; }
  bool has_own_strays() const { return std::ranges::find(strays_, true) != strays_.end(); }
  /// These tell whether any rank has such weights, as a step's closing vote has shown.
  void set_has_strays(bool has_strays) noexcept { has_strays_ = has_strays; }
  bool has_strays() const noexcept { return has_strays_; }
  /// Returns those of the parameters `among` that differ on any rank, and keeps the others. `mean`
  /// averages numbers over the ranks.
  std::vector<std::size_t> take_strays(std::span<const std::size_t> among,
                                       const std::function<void(std::span<double>)>& mean);

  /// Returns the message of the leading rank.
  Bytes pack(unsigned rank) const;
  /// Takes that on every rank, and describes how this rank differs from it, if it does.
  std::optional<std::string> unpack(ByteSpan message);
  void end_step(bool has_succeeded) noexcept;

 private:
  std::optional<std::string> option_difference(unsigned leader) const;

  std::vector<SharedOption> options_;
  WeightSample weights_;
  std::vector<bool> strays_;  ///< These tell by parameter whether this rank has found a difference.
  bool tolerates_strays_ = false;
  bool has_strays_ = false;
  std::optional<std::vector<ByteSpan>> buffers_;  ///< These are of the current step.
  Mirror leaders_options_;                        ///< An entry has the value, and then the name.
  Mirror leaders_buffers_;
};

}  // namespace gradwire::training::host
