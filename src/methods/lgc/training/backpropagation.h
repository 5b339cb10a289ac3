// The forward and backward passes through the encoder or the decoder.
#pragma once

#include <span>
#include <vector>

#include "methods/lgc/convolution.h"

namespace gradwire::lossy {

/// The input of a forward pass, followed by each layer's output.
using Activations = std::vector<Sequence>;

/// Accumulates the gradient of some consecutive layers over any number of backward passes.
class Backpropagation {
 public:
  /// Takes the layers' weights from the network's `parameters`, and sets their gradient to zero.
  void reset(std::span<const LayerShape> layers, std::span<const float> parameters);

  /// Returns the last layer's output, which lies in `activations`.
  const Sequence& forward(const Sequence& input, Activations& activations) const;
  /// `gradient` is that of the pass's output, and becomes that of its input.
  void backward(const Activations& activations, Sequence& gradient);
  /// Writes these layers' part of the gradient of the network's parameters.
  void write_gradient(std::span<float> gradient) const;

 private:
  struct Stage {
    LayerShape shape;
    Convolution forward;
    Convolution backward;
    /// Its axes are the channel of the shorter sequence, the tap, and the channel of the longer.
    std::vector<float> weight_gradient;
    std::vector<float> bias_gradient;
  };

  void add_weight_gradient(Stage& stage, const Sequence& shorter, const Sequence& longer);

  std::vector<Stage> stages_;
  // The remaining members are scratch memory.
  Sequence input_gradient_;
  Layer windows_;
  std::vector<float> by_channel_;
  std::vector<float> product_;
};

}  // namespace gradwire::lossy
