#include "methods/lgc/network.h"

#include <algorithm>

#include "base/hash.h"

namespace gradwire::lossy {

Network::Network(ByteSpan bytes) : bytes_(bytes.begin(), bytes.end()), hash_(hash64(bytes)) {
  const NetworkParameters parameters = read_parameters(bytes);
  architecture_ = parameters.architecture;
  const std::vector<LayerShape> layers = layers_of(architecture_);
  for (std::size_t i = 0; i < layers.size(); ++i)
    (2 * i < layers.size() ? encoder_ : decoder_).emplace_back(layers[i], parameters.values);
}

void Network::encode(std::span<const float> values, std::span<float> code) {
  for (std::size_t i = 0; i < values.size(); i += kBlockValues) {
    const auto block = values.subspan(i, std::min(kBlockValues, values.size() - i));
    current_.reset(padded_length(architecture_, block.size()), 1);
    std::ranges::copy(block, current_.at(0));
    apply(encoder_);
    std::ranges::copy(current_.elements(), &code[code_size(i)]);
  }
}

void Network::decode(std::span<const float> code, std::span<float> values) {
  for (std::size_t i = 0; i < values.size(); i += kBlockValues) {
    const std::size_t count = std::min(kBlockValues, values.size() - i);
    current_.reset(code_size(count) / architecture_.code, architecture_.code);
    std::copy_n(&code[code_size(i)], code_size(count), current_.at(0));
    apply(decoder_);
    std::copy_n(current_.at(0), count, &values[i]);
  }
}

void Network::apply(std::span<const Convolution> layers) {
  for (const Convolution& layer : layers) {
    layer.apply(current_, next_);
    std::swap(current_, next_);
  }
}

}  // namespace gradwire::lossy
