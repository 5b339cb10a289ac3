// A layer as a product: each output position is a row of its inputs times a matrix of weights.
// In: positions with their channels side by side; weights.
// Out: the same of the next layer.
// Assumes: buffers have the sizes that are stated; it is not checked.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace gradwire::lossy {

/// Outputs that are computed together; weights are stored for a multiple of them.
inline constexpr std::size_t kOutputs = 16;
/// The leaky ReLU multiplies negative values by this.
inline constexpr float kLeakySlope = 0.01F;

/// `length` positions of `width` channels, between two positions of zeros.
struct Sequence {
  std::size_t length = 0, width = 0;
  std::vector<float> values;

  /// Keeps its capacity. The values are zeros.
  void reset(std::size_t positions, std::size_t channels);
  float* at(std::size_t position) noexcept { return values.data() + (position + 1) * width; }
  const float* at(std::size_t position) const noexcept {
    return values.data() + (position + 1) * width;
  }
  /// All positions, without the zeros around them.
  std::span<float> elements() noexcept { return {at(0), length * width}; }
  std::span<const float> elements() const noexcept { return {at(0), length * width}; }
  /// The position before the first.
  const float* before() const noexcept { return values.data(); }
};

struct Layer {
  std::size_t depth = 0;       ///< inputs of an output
  std::size_t width = 0;       ///< outputs
  std::vector<float> weights;  ///< by groups of kOutputs outputs, then by input
  std::vector<float> bias;

  void reset(std::size_t inputs, std::size_t outputs);
  float& weight(std::size_t input, std::size_t output) noexcept {
    return weights[(output / kOutputs * depth + input) * kOutputs + output % kOutputs];
  }
};

/// Rows that lie in a sequence: row r begins at first + r * stride.
struct Rows {
  const float* first;
  std::size_t stride, count;
};
struct OutputRows {
  float* first;
  std::size_t stride;
};

/// out = rows * weights + bias, and negative results times 0.01 where `leaky`. Sums begin with the
/// bias and go on in the order of inputs.
void multiply(const Layer& layer, const Rows& rows, bool leaky, const OutputRows& out) noexcept;

}  // namespace gradwire::lossy
