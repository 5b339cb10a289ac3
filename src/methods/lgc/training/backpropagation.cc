#include "methods/lgc/training/backpropagation.h"

#include <algorithm>
#include <cstring>

#include "base/simd/simd.h"

namespace gradwire::lossy {
namespace {

/// Multiplies by the derivative of the leaky ReLU, whose output has the sign of its input.
void apply_leaky_derivative(std::span<const float> output, std::span<float> gradient) {
  simd::dispatch([=] {
    for (std::size_t i = 0; i < output.size(); ++i) gradient[i] *= output[i] > 0 ? 1 : kLeakySlope;
  });
}

/// Adds each of the consecutive rows, which are as long as `sum`.
void add_rows_to(std::span<const float> rows, std::span<float> sum) {
  simd::dispatch([=] {
    for (std::size_t first = 0; first < rows.size(); first += sum.size())
      for (std::size_t i = 0; i < sum.size(); ++i) sum[i] += rows[first + i];
  });
}

/// Makes rows of `width` values the right-hand matrix of a product.
void set_matrix(const Rows& rows, std::size_t width, Layer& matrix) {
  matrix.reset(rows.count, width);
  const std::size_t whole = width / kOutputs * kOutputs;
  for (std::size_t column = 0; column < whole; column += kOutputs)
    for (std::size_t r = 0; r < rows.count; ++r)
      std::memcpy(&matrix.weight(r, column), rows.first + r * rows.stride + column,
                  kOutputs * sizeof(float));
  for (std::size_t column = whole; column < width; ++column)
    for (std::size_t r = 0; r < rows.count; ++r)
      matrix.weight(r, column) = rows.first[r * rows.stride + column];
}

}  // namespace

void Backpropagation::reset(std::span<const LayerShape> layers, std::span<const float> parameters) {
  stages_.clear();
  for (const LayerShape& shape : layers) {
    stages_.push_back({
        .shape = shape,
        .forward = Convolution(shape, parameters),
        .backward = Convolution::transposed(shape, parameters),
        .weight_gradient = std::vector<float>(weight_count(shape)),
        .bias_gradient = std::vector<float>(shape.outputs),
    });
  }
}

const Sequence& Backpropagation::forward(const Sequence& input, Activations& activations) const {
  activations.resize(stages_.size() + 1);
  activations.front() = input;
  for (std::size_t i = 0; i < stages_.size(); ++i)
    stages_[i].forward.apply(activations[i], activations[i + 1]);
  return activations.back();
}

void Backpropagation::backward(const Activations& activations, Sequence& gradient) {
  for (std::size_t i = stages_.size(); i-- > 0;) {
    Stage& stage = stages_[i];
    if (stage.shape.is_leaky)
      apply_leaky_derivative(activations[i + 1].elements(), gradient.elements());
    add_rows_to(gradient.elements(), stage.bias_gradient);
    if (stage.shape.kind == LayerKind::doubling)
      add_weight_gradient(stage, activations[i], gradient);
    else
      add_weight_gradient(stage, gradient, activations[i]);
    stage.backward.apply(gradient, input_gradient_);
    std::swap(gradient, input_gradient_);
  }
}

// In either direction, the weights connect position t of the shorter sequence with a window around
// position 2t of the longer one. Their gradient is the sum over t of the two's outer product.
void Backpropagation::add_weight_gradient(Stage& stage, const Sequence& shorter,
                                          const Sequence& longer) {
  const std::size_t length = shorter.length;
  const std::size_t window = kernel_size(stage.shape) * longer.width;
  const bool is_pointwise = stage.shape.kind == LayerKind::pointwise;
  const Rows windows{
      .first = is_pointwise ? longer.at(0) : longer.before(),
      .stride = is_pointwise ? longer.width : 2 * longer.width,
      .count = length,
  };
  set_matrix(windows, window, windows_);
  // Rows whose distance is a power of two would compete for the same cache sets.
  const std::size_t stride = length + kOutputs;
  by_channel_.resize(shorter.width * stride);
  for (std::size_t t = 0; t < length; ++t)
    for (std::size_t c = 0; c < shorter.width; ++c) by_channel_[c * stride + t] = shorter.at(t)[c];
  product_.resize(std::max(product_.size(), stage.weight_gradient.size()));
  multiply(windows_, {.first = by_channel_.data(), .stride = stride, .count = shorter.width}, false,
           {.first = product_.data(), .stride = window});
  add_rows_to(std::span(product_).first(stage.weight_gradient.size()), stage.weight_gradient);
}

void Backpropagation::write_gradient(std::span<float> gradient) const {
  for (const Stage& stage : stages_) {
    const LayerShape& shape = stage.shape;
    const std::size_t kernel = kernel_size(shape);
    const std::size_t channels = shape.kind == LayerKind::doubling ? shape.outputs : shape.inputs;
    float* next = &gradient[shape.offset];
    // The parameters have the tap as their last axis.
    for (std::size_t row = 0; row < stage.weight_gradient.size(); row += kernel * channels)
      for (std::size_t c = 0; c < channels; ++c)
        for (std::size_t tap = 0; tap < kernel; ++tap)
          *next++ = stage.weight_gradient[row + tap * channels + c];
    std::ranges::copy(stage.bias_gradient, next);
  }
}

}  // namespace gradwire::lossy
