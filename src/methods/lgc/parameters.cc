#include "methods/lgc/parameters.h"

#include "base/fail.h"

namespace gradwire::lossy {
namespace {

constexpr std::uint32_t kNetworkMagic = 0x4e4c5747;  // "GWLN"
constexpr std::uint8_t kNonlinearVersion = 1;
constexpr std::uint8_t kLinearVersion = 2;
constexpr unsigned kMostHalvings = 8;
constexpr std::size_t kMostWidth = 4096;
constexpr std::size_t kMostWeights = std::size_t{1} << 24U;

std::size_t read_width(ByteReader& in) {
  const std::size_t at = in.offset();
  const std::size_t width = in.u16("width");
  if (width == 0 || width > kMostWidth)
    fail(ErrorKind::corrupt, "network: width at byte {} is {}, 1 to {} allowed", at, width,
         kMostWidth);
  return width;
}

Architecture read_architecture(ByteReader& in) {
  if (in.u32("magic") != kNetworkMagic)
    fail(ErrorKind::corrupt, "invalid LGC network: bad magic number at byte 0");
  const unsigned version = in.u8("version");
  if (version == 0 || version > kLinearVersion)
    fail(ErrorKind::unsupported, "network at byte 4: version {} found, this build reads 1 to {}",
         version, kLinearVersion);
  const unsigned halvings = in.u8("halvings");
  if (halvings == 0 || halvings > kMostHalvings)
    fail(ErrorKind::corrupt, "network at byte 5: {} halvings, 1 to {} allowed", halvings,
         kMostHalvings);
  Architecture architecture;
  architecture.is_linear = version == kLinearVersion;
  for (unsigned i = 0; i < halvings; ++i) architecture.encoder.push_back(read_width(in));
  architecture.code = read_width(in);
  for (unsigned i = 0; i < halvings; ++i) architecture.decoder.push_back(read_width(in));
  return architecture;
}

Bytes architecture_bytes(const Architecture& architecture) {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(kNetworkMagic);
  out.u8(architecture.is_linear ? kLinearVersion : kNonlinearVersion);
  out.u8(static_cast<std::uint8_t>(architecture.encoder.size()));
  for (const std::size_t width : architecture.encoder) out.u16(static_cast<std::uint16_t>(width));
  out.u16(static_cast<std::uint16_t>(architecture.code));
  for (const std::size_t width : architecture.decoder) out.u16(static_cast<std::uint16_t>(width));
  return bytes;
}

std::size_t end_of_layer(const LayerShape& layer) noexcept {
  return layer.offset + weight_count(layer) + layer.outputs;
}

}  // namespace

std::size_t kernel_size(const LayerShape& layer) noexcept {
  return layer.kind == LayerKind::pointwise ? 1 : 3;
}

std::size_t weight_count(const LayerShape& layer) noexcept {
  return layer.inputs * layer.outputs * kernel_size(layer);
}

std::vector<LayerShape> layers_of(const Architecture& architecture) {
  std::vector<LayerShape> layers;
  const auto append = [&layers](LayerKind kind, std::size_t outputs, bool is_leaky) {
    layers.push_back({
        .kind = kind,
        .inputs = layers.empty() ? 1 : layers.back().outputs,
        .outputs = outputs,
        .is_leaky = is_leaky,
        .offset = layers.empty() ? 0 : end_of_layer(layers.back()),
    });
  };
  for (const std::size_t width : architecture.encoder) append(LayerKind::halving, width, true);
  // The code has no activation, because codes of both signs are averaged.
  append(LayerKind::pointwise, architecture.code, false);
  for (const std::size_t width : architecture.decoder)
    append(LayerKind::doubling, width, !architecture.is_linear);
  append(LayerKind::pointwise, 1, false);
  return layers;
}

std::size_t padded_length(const Architecture& architecture, std::size_t values) noexcept {
  const std::size_t unit = std::size_t{1} << architecture.encoder.size();
  return (values + unit - 1) / unit * unit;
}

std::size_t code_size(const Architecture& architecture, std::size_t values) noexcept {
  static_assert(kBlockValues % (1U << kMostHalvings) == 0, "Only the last block needs padding.");
  return architecture.code * (padded_length(architecture, values) >> architecture.encoder.size());
}

std::size_t stored_size(const Architecture& architecture) {
  return architecture_bytes(architecture).size() +
         sizeof(float) * end_of_layer(layers_of(architecture).back());
}

NetworkParameters read_parameters(ByteSpan bytes) {
  ByteReader in(bytes);
  NetworkParameters parameters{.architecture = read_architecture(in), .values = {}};
  const std::vector<LayerShape> layers = layers_of(parameters.architecture);
  std::size_t weights = 0;  // The limit does not count the output layer.
  for (std::size_t i = 0; i + 1 < layers.size(); ++i) weights += weight_count(layers[i]);
  if (weights > kMostWeights)
    fail(ErrorKind::limit, "network: {} weights, {} allowed", weights, kMostWeights);
  const auto append = [&](const char* field, std::size_t count) {
    const std::vector<float> values = read_floats(in, field, count);
    parameters.values.insert(parameters.values.end(), values.begin(), values.end());
  };
  for (const LayerShape& layer : layers) {
    append("weights", weight_count(layer));
    append("bias", layer.outputs);
  }
  in.expect_end("network");
  return parameters;
}

Bytes write_parameters(const NetworkParameters& parameters) {
  Bytes bytes = architecture_bytes(parameters.architecture);
  ByteWriter(bytes).bytes(bytes_of(parameters.values));
  return bytes;
}

}  // namespace gradwire::lossy
