// One layer of the autoencoder, with its weights arranged for the matrix products of layer.h.
#pragma once

#include <span>

#include "methods/lgc/layer.h"
#include "methods/lgc/parameters.h"

namespace gradwire::lossy {

class Convolution {
 public:
  /// `parameters` are those of the whole network.
  Convolution(const LayerShape& shape, std::span<const float> parameters);
  /// The layer's transpose, without bias or activation. It maps the gradient of the layer's output
  /// to that of its input.
  static Convolution transposed(const LayerShape& shape, std::span<const float> parameters);

  /// A halving layer needs an input of even length.
  void apply(const Sequence& in, Sequence& out) const;

 private:
  Convolution(LayerKind kind, bool is_leaky) : kind_(kind), is_leaky_(is_leaky) {}
  /// The weights have the shape (outputs, inputs, kernel), as in PyTorch's Conv1d.
  void set_weights(const float* weights, std::size_t inputs, std::size_t outputs,
                   std::size_t kernel);
  /// The weights have the shape (inputs, outputs, kernel), as in PyTorch's ConvTranspose1d.
  void set_transposed_weights(const float* weights, std::size_t inputs, std::size_t outputs,
                              std::size_t kernel);

  LayerKind kind_;
  bool is_leaky_;
  Layer product_;      ///< In a doubling layer, this gives only the even positions.
  Layer odd_product_;  ///< Only a doubling layer has it.
};

}  // namespace gradwire::lossy
