#include "training/host/weight_sample.h"

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <utility>

#include "base/formatted.h"
#include "lossy/codec/elements.h"

namespace gradwire::training::host {
namespace {

constexpr std::uint64_t kStepsBetweenSamples = 8;
/// A sample must stay small beside a sparse method's messages.
constexpr std::size_t kSampledWeights = 2048;
constexpr std::size_t kFewestOfTensor = 4;
constexpr std::size_t kMostOfTensor = 32;

/// Unlike CPUs may round each step's update differently, so the replicas walk apart by about one
/// rounding error times the root of the steps. The constant covers approximate instructions.
double rounding_tolerance(DType dtype, std::uint64_t steps) {
  double rounding = 0x1p-24;
  if (dtype == DType::bf16) rounding = 0x1p-8;
  if (dtype == DType::f16) rounding = 0x1p-11;
  return std::min(1e-4 + (4 * rounding * std::sqrt(static_cast<double>(steps) + 1)), 0.25);
}

}  // namespace

void WeightSample::take(const WeightReader& read, std::uint64_t steps) {
  // A loop with several exchanges per optimizer step may never ask at a multiple of the interval.
  const std::uint64_t period = steps / kStepsBetweenSamples;
  const bool is_new = std::exchange(period_, period) != period;
  if (!is_new && values_.empty() && steps % kStepsBetweenSamples != 0) return;
  drop();
  const std::vector<ParameterInfo>& parameters = layout_->parameters();
  tensors_.resize(parameters.size());
  const std::size_t share =
      std::clamp(kSampledWeights / parameters.size(), kFewestOfTensor, kMostOfTensor);
  std::vector<float> values;
  for (std::size_t p = 0; p < parameters.size(); ++p) {
    if (layout_->bytes_of(p) == 0) continue;
    const std::size_t elements = layout_->bytes_of(p) / element_size(parameters[p].dtype);
    Tensor& tensor = tensors_[p];
    tensor.count = std::min(share, elements);
    tensor.stride = elements / tensor.count;
    tensor.first = period % (elements - (tensor.count - 1) * tensor.stride);
    std::vector<double> own(tensor.count);
    tensor.tolerance = rounding_tolerance(read(p, tensor.first, tensor.stride, own), steps);
    for (const double value : own) {
      values.push_back(static_cast<float>(std::clamp<double>(value, -FLT_MAX, FLT_MAX)));
      if (std::isfinite(value)) tensor.largest = std::max(tensor.largest, std::abs(value));
    }
  }
  values_ = std::move(values);
}

std::map<std::size_t, std::string> WeightSample::differences(ByteSpan theirs, unsigned rank) const {
  std::map<std::size_t, std::string> found;
  if (values_.empty() || theirs.size() != bytes().size()) return found;
  // A tensor that starts at zero gets its errors from updates of the others' size.
  const double least_scale = 0.01 * std::ranges::max(tensors_, {}, &Tensor::largest).largest;
  std::size_t at = 0;
  for (std::size_t p = 0; p < tensors_.size(); ++p) {
    const Tensor& tensor = tensors_[p];
    const double allowed = tensor.tolerance * std::max(tensor.largest, least_scale);
    for (std::size_t i = 0; i < tensor.count; ++i, ++at) {
      const float own = values_[at];
      const auto other = load<float>(&theirs[at * sizeof(float)]);
      if (std::abs(own - other) <= allowed || (std::isnan(own) && std::isnan(other))) continue;
      if (found.contains(p)) continue;
      found[p] = formatted(
          "the weights of '{}' differ: element {} is {} here, but {} on rank {}. All ranks must "
          "start from the same weights, and change them alike",
          layout_->parameters()[p].name, tensor.first + (i * tensor.stride), own, other, rank);
    }
  }
  return found;
}

WeightReader flat_weight_reader(const Layout& layout, std::span<std::uint8_t> weights) {
  return [&layout, weights](std::size_t parameter, std::size_t first, std::size_t stride,
                            std::span<double> values) {
    const DType dtype = layout.parameters()[parameter].dtype;
    const std::size_t width = element_size(dtype);
    const ByteSpan part = layout.part_of(weights, parameter);
    for (std::size_t i = 0; i < values.size(); ++i) {
      const ByteSpan element = part.subspan((first + i * stride) * width, width);
      float value = 0;
      if (dtype != DType::f64) lossy::to_floats(element, dtype, {&value, 1});
      values[i] = dtype == DType::f64 ? load<double>(element.data()) : value;
    }
    return dtype;
  };
}

}  // namespace gradwire::training::host
