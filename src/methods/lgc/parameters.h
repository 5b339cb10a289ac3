// The architecture and the weights of an LGC autoencoder, and their stored form
// (docs/spec/exchange-protocol.md, section 9.4).
#pragma once

#include <cstdint>
#include <vector>

#include "base/bytes.h"

namespace gradwire::lossy {

/// The autoencoder codes values in independent blocks of this length. The last may be shorter.
inline constexpr std::size_t kBlockValues = 1024;

enum class LayerKind : std::uint8_t {
  halving,    ///< a convolution with kernel 3 and stride 2
  doubling,   ///< the transposed convolution of that
  pointwise,  ///< a convolution with kernel 1
};

struct LayerShape {
  LayerKind kind = LayerKind::pointwise;
  std::size_t inputs = 0, outputs = 0;  ///< channels
  bool is_leaky = false;                ///< A leaky ReLU follows the layer.
  std::size_t offset = 0;               ///< of its weights among all parameters; its bias follows
};

std::size_t kernel_size(const LayerShape& layer) noexcept;
std::size_t weight_count(const LayerShape& layer) noexcept;

struct Architecture {
  std::vector<std::size_t> encoder;  ///< channels after each halving layer
  std::size_t code = 0;              ///< channels of the code
  std::vector<std::size_t> decoder;  ///< channels after each doubling layer
  bool is_linear = false;            ///< The decoder has no activations.

  friend bool operator==(const Architecture&, const Architecture&) = default;
};

/// The first half of the result is the encoder, and the second the decoder.
std::vector<LayerShape> layers_of(const Architecture& architecture);
/// The length of a block of `values` once it is padded for the halving layers.
std::size_t padded_length(const Architecture& architecture, std::size_t values) noexcept;
/// The floats in the code of any number of values.
std::size_t code_size(const Architecture& architecture, std::size_t values) noexcept;
/// The size of what write_parameters returns.
std::size_t stored_size(const Architecture& architecture);

struct NetworkParameters {
  Architecture architecture;
  std::vector<float> values;  ///< each layer's weights in PyTorch's order, and then its bias
};

/// Throws corrupt, truncated or unsupported for invalid bytes, and limit above 2^24 weights.
NetworkParameters read_parameters(ByteSpan bytes);
Bytes write_parameters(const NetworkParameters& parameters);

}  // namespace gradwire::lossy
