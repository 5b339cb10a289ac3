// The paper's abstract gives the two ideas, random selection and a rate per layer, but no formulas.
#include "methods/method.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/numeric/lane_sum.h"
#include "base/numeric/portable_math.h"
#include "base/simd/simd.h"

namespace gradwire::lossy {
namespace {

/// Approaches from above the t with sum(min(1, |x| / t)) = count. Any t gives an unbiased result.
float sampling_threshold(std::span<const float> values, double count) {
  const auto sum = [values](const auto& term) {
    return simd::dispatch([&] { return sum_in_lanes(values.data(), values.size(), term); });
  };
  constexpr float kLargest = std::numeric_limits<float>::max();
  float t = kLargest;
  for (int pass = 0; pass < 16 && t > 0; ++pass) {
    const double certain = sum([t](float x) { return double{std::fabs(x) > t ? 1.0F : 0.0F}; });
    const double rest = sum([t](float x) { return double{std::fabs(x) > t ? 0 : std::fabs(x)}; });
    if (certain + rest / double{t} >= 0.98 * count) break;
    t = static_cast<float>(std::min(rest / (count - certain), double{kLargest}));
  }
  // Most values sent are +-t, so it should be exact in the 16-bit formats.
  return std::bit_cast<float>(std::bit_cast<std::uint32_t>(t) & 0xffff0000U);
}

SelectFunction magnitude_sampler(double exponent, bool is_unbiased) {
  return [=](const SelectRequest& request, Indices& indices) {
    constexpr double kReferenceElements = 65536;
    const std::span<const float> values = request.values;
    const auto n = static_cast<double>(values.size());
    const double count = static_cast<double>(request.count) *
                         exponential(exponent * natural_log(kReferenceElements / n));
    const float t = count < n ? sampling_threshold(values, count) : 0;
    const RandomKey key(request.seed, 0);
    indices.clear();
    for (std::size_t i = 0; i < values.size(); ++i) {
      const auto index = static_cast<std::uint32_t>(i);
      const float magnitude = std::fabs(values[i]);
      if (random_unit(key, index) * t >= magnitude) continue;
      indices.push_back(index);
      if (is_unbiased)
        request.rescaled->push_back(std::copysign(std::max(magnitude, t), values[i]));
    }
  };
}

}  // namespace

MethodPtr make_probcomp(Spec& spec) {
  spec.describe("Elements sampled in proportion to their magnitude, fewer in large tensors",
                "with error feedback, or unbiased", "reconstruction of Luo et al. 2021");
  spec.mark_experimental();
  Pipeline pipeline;
  spec.tune("keep=0.04,min_count=2048,values=bf16,feedback=true", "keep");
  read_keep(spec, pipeline, "0.01");
  const double exponent = spec.number("size_exponent", "0.25", 0, 1,
                                      "n elements use keep * (65536 / n) ^ size_exponent");
  pipeline.values = read_values(spec);
  read_feedback(spec, pipeline, {.enabled = false});
  const auto* values = std::get_if<QuantiseOptions>(&pipeline.values);
  require_feedback(spec, pipeline, values != nullptr && values->kind == QuantiserKind::uniform);
  pipeline.select = magnitude_sampler(exponent, !pipeline.has_feedback());
  return from_pipeline(spec, pipeline);
}

}  // namespace gradwire::lossy
