// Reports a loop's events to Loop, and answers it from gradients in host memory.
#pragma once

#include <map>

#include "training/host/layout.h"
#include "training/loop.h"

namespace gradwire::training::host {

class Observer {
 public:
  /// `parameters` has the number of each of the loop's tensors. The arguments must outlive it.
  Observer(const Layout& layout, const std::vector<std::size_t>& parameters, Loop& loop);

  /// Returns the loop's number of a parameter, unless the method leaves that alone.
  std::optional<std::size_t> tensor_of(std::size_t parameter) const { return tensors_[parameter]; }

  // See GradientAverager.
  void watch(std::span<const std::size_t> held);
  bool is_awaited(std::size_t parameter) const;
  void note_left(std::span<const SeenGradient> gradients);
  void note_applied(std::span<const SeenGradient> gradients);
  void discard();
  std::unique_ptr<Settlement> save(std::span<const SeenGradient> left) const;
  /// Takes another rank's journal in place of those calls, and returns its loss scale.
  std::optional<double> follow(ByteSpan journal);

  bool is_watching() const noexcept { return is_watching_; }
  /// A loop that is not watched has applied all that it has not discarded.
  void assume_step();
  /// Acts on what the loop has done since the last pass, and begins the next one.
  Pass begin_pass(std::optional<double> loss_scale);
  /// Returns the means of earlier micro-batches that a bucket's gradients include.
  std::vector<Carried> carried(const Bucket& bucket) const;
  /// Takes the buffer of a successful pass.
  void end_pass(std::span<std::uint8_t> buffer, double loss_scale);
  /// Call it in place of that after a failed pass.
  void forget_gradients();

 private:
  class HostProbe;

  const ParameterInfo& info_of(std::size_t t) const;
  /// Throws invalid_argument for a wrong parameter or size.
  std::optional<std::size_t> checked(const SeenGradient& gradient) const;
  void find_pending();

  const Layout* layout_;
  const std::vector<std::size_t>* parameters_;
  Loop* loop_;
  std::vector<std::optional<std::size_t>> tensors_;
  bool is_watching_ = false;
  bool has_looked_ = false;  ///< The loop's gradients have been seen since the last pass.
  std::map<std::size_t, Bytes> carried_;
  Flags is_pending_;
};

}  // namespace gradwire::training::host
