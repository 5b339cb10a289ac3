// Turns the gradients that a loop holds between steps into the numbers that training::Loop takes.
#pragma once

#include <map>

#include "mpi/averager/layout.h"
#include "training/loop.h"

namespace gradwire::mpi {

class Observer {
 public:
  /// All that the loop has needed of a gradient that the optimizer got.
  struct Applied {
    std::size_t parameter = 0;
    bool exists = true;
    double norm = 0;
    std::vector<float> sample;
  };

  /// `parameters` has the number of each of the loop's tensors. The arguments must outlive it.
  Observer(const Layout& layout, const std::vector<std::size_t>& parameters, training::Loop& loop);

  /// Returns the loop's number of a parameter, unless the method leaves that alone.
  std::optional<std::size_t> tensor_of(std::size_t parameter) const { return tensors_[parameter]; }

  // See GradientAverager.
  void watch(std::span<const std::size_t> held);
  bool is_awaited(std::size_t parameter) const;
  std::vector<training::Sight> sights_of(std::span<const SeenGradient> gradients) const;
  /// Returns the awaited ones, with norms in place of their values.
  std::vector<SeenGradient> note_left(std::span<const SeenGradient> gradients);
  std::vector<Applied> note_applied(std::span<const SeenGradient> gradients);
  /// Takes what that has returned on another rank.
  void note_applied(std::vector<Applied> gradients) { apply(gradients, {}); }
  void discard();

  /// A loop that is not watched has applied all that it has not discarded.
  bool is_watching() const noexcept { return is_watching_; }
  /// Acts on what the loop has done since the last pass, and begins the next one.
  void begin_pass(std::optional<double> loss_scale);
  /// Subtracts the means of earlier micro-batches from a tensor's gradient, or adds them again.
  void remove_carried(std::size_t t, std::span<std::uint8_t> gradient) const;
  void add_carried(std::size_t t, std::span<std::uint8_t> mean) const;
  /// Takes the buffer of a successful pass, and the tensors that the loop wants measured.
  void end_pass(std::span<std::uint8_t> buffer, const training::Numbers& inexact,
                double loss_scale);
  /// Call it in place of that after a failed pass.
  void forget_gradients();

 private:
  const ParameterInfo& info_of(std::size_t t) const;
  /// Throws invalid_argument for a wrong parameter or size.
  std::optional<std::size_t> checked(const SeenGradient& gradient) const;
  double size_of(std::size_t t, const SeenGradient& gradient) const;
  std::vector<float> sample(std::size_t t, ByteSpan values) const;
  /// Fills in what the loop needs from `seen`, if that has an entry for each of `gradients`.
  void apply(std::vector<Applied>& gradients, std::span<const SeenGradient> seen);

  const Layout* layout_;
  const std::vector<std::size_t>* parameters_;
  training::Loop* loop_;
  std::vector<std::optional<std::size_t>> tensors_;
  bool is_watching_ = false;
  bool has_looked_ = false;  ///< The loop's gradients have been seen since the last pass.
  std::map<std::size_t, Bytes> carried_;
  training::Accumulating accumulating_;
  /// These are samples of what the last pass has left, until the loop clears that.
  std::vector<std::vector<float>> last_;
};

}  // namespace gradwire::mpi
