#include "methods/lgc/convolution.h"

#include <algorithm>

namespace gradwire::lossy {

Convolution::Convolution(const LayerShape& shape, std::span<const float> parameters)
    : Convolution(shape.kind, shape.is_leaky) {
  const float* weights = &parameters[shape.offset];
  if (kind_ == LayerKind::doubling)
    set_transposed_weights(weights, shape.inputs, shape.outputs, kernel_size(shape));
  else
    set_weights(weights, shape.inputs, shape.outputs, kernel_size(shape));
  std::copy_n(weights + weight_count(shape), shape.outputs, product_.bias.begin());
  odd_product_.bias = product_.bias;
}

Convolution Convolution::transposed(const LayerShape& shape, std::span<const float> parameters) {
  const float* weights = &parameters[shape.offset];
  const std::size_t inputs = shape.outputs;
  const std::size_t outputs = shape.inputs;
  if (shape.kind == LayerKind::doubling) {
    Convolution halving(LayerKind::halving, false);
    halving.set_weights(weights, inputs, outputs, kernel_size(shape));
    return halving;
  }
  Convolution result(shape.kind == LayerKind::halving ? LayerKind::doubling : shape.kind, false);
  result.set_transposed_weights(weights, inputs, outputs, kernel_size(shape));
  return result;
}

void Convolution::set_weights(const float* weights, std::size_t inputs, std::size_t outputs,
                              std::size_t kernel) {
  product_.reset(kernel * inputs, outputs);
  for (std::size_t o = 0; o < outputs; ++o)
    for (std::size_t i = 0; i < inputs; ++i)
      for (std::size_t tap = 0; tap < kernel; ++tap)
        product_.weight(tap * inputs + i, o) = *weights++;
}

void Convolution::set_transposed_weights(const float* weights, std::size_t inputs,
                                         std::size_t outputs, std::size_t kernel) {
  product_.reset(inputs, outputs);
  odd_product_.reset((kernel - 1) * inputs, outputs);
  for (std::size_t i = 0; i < inputs; ++i) {
    for (std::size_t o = 0; o < outputs; ++o, weights += kernel) {
      product_.weight(i, o) = weights[kernel / 2];
      if (kernel == 1) continue;
      // An odd output lies between two inputs. The last tap applies to the preceding one.
      odd_product_.weight(i, o) = weights[2];
      odd_product_.weight(inputs + i, o) = weights[0];
    }
  }
}

void Convolution::apply(const Sequence& in, Sequence& out) const {
  const std::size_t width = product_.width;
  const Rows positions{.first = in.at(0), .stride = in.width, .count = in.length};
  switch (kind_) {
    case LayerKind::halving:
      out.reset(in.length / 2, width);
      multiply(product_, {.first = in.before(), .stride = 2 * in.width, .count = out.length},
               is_leaky_, {.first = out.at(0), .stride = width});
      break;
    case LayerKind::doubling:
      out.reset(2 * in.length, width);
      multiply(product_, positions, is_leaky_, {.first = out.at(0), .stride = 2 * width});
      multiply(odd_product_, positions, is_leaky_, {.first = out.at(1), .stride = 2 * width});
      break;
    case LayerKind::pointwise:
      out.reset(in.length, width);
      multiply(product_, positions, is_leaky_, {.first = out.at(0), .stride = width});
      break;
  }
}

}  // namespace gradwire::lossy
