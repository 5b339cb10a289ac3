#include "methods/method.h"

#include "methods/gennorm/gennorm.h"

namespace gradwire::lossy {
namespace {

MethodPtr fitted_levels(Spec& spec, GennormOptions options, Spec::Text decay) {
  options.bucket_values = read_bucket(spec, "0");
  check_options(options);
  const auto code = [options](std::span<const float> values, const Draws&, CodeMemory&,
                              Coded& coded) {
    GennormSymbols out;
    out.symbols.swap(coded.symbols);  // borrows their capacity
    out.scales.swap(coded.scales);
    if (!quantise(values, options, out)) return false;
    coded.rule = {.form = ValueForm::table, .dtype = DType::u8, .bucket = options.bucket_values};
    coded.rule.table = *levels_of(options, out.model.level_row);
    coded.symbols.swap(out.symbols);
    coded.scales.swap(out.scales);
    return true;
  };
  Pipeline pipeline;
  pipeline.values = CustomValues{.code = code, .bucket_values = options.bucket_values};
  read_feedback(spec, pipeline, {.decay = decay});
  require_feedback(spec, pipeline);
  pipeline.server_feedback = pipeline.has_feedback();
  return from_pipeline(spec, pipeline, read_aggregation(spec));
}

}  // namespace

MethodPtr make_gennorm(Spec& spec) {
  spec.describe("Optimal levels for a fitted generalised normal distribution",
                "biased, with error feedback",
                "Chen et al. 2021; weight: Chen et al. 2022 (M-magnitude weighted L2)");
  GennormOptions options;
  options.grid =
      spec.choice<Grid>("grid", "lloyd", {"lloyd", "uniform"}, "placement of the levels");
  options.levels = spec.integer("levels", "15", 2, 255, "number of levels");
  options.weight_power =
      spec.integer("weight", "0", 0, 8, "grid=lloyd: weight errors by |x|^weight");
  options.step =
      spec.number<float>("step", "0.25", 1e-6, 16, "grid=uniform: spacing relative to the RMS");
  return fitted_levels(spec, options, "1");
}

MethodPtr make_co3(Spec& spec) {
  spec.describe("Floats of a few bits with a fitted exponent bias",
                "biased, with decaying error feedback", "Chen et al. 2022 (CO3)");
  spec.mark_experimental();
  GennormOptions options{.grid = Grid::float_bits};
  options.exponent_bits = spec.integer("exponent_bits", "3", 1, 7, "exponent bits");
  options.fraction_bits =
      spec.integer("fraction_bits", "1", 0, 6, "mantissa bits, at most 7 - exponent_bits");
  options.bias = spec.choice<FloatBias>("bias", "least_error", {"largest", "least_error"},
                                        "how the exponent bias is fitted");
  return fitted_levels(spec, options, "0.9");
}

}  // namespace gradwire::lossy
