#include "methods/method.h"

#include "methods/experimental/gcomp/mantissa.h"

namespace gradwire::lossy {

MethodPtr make_gcomp(Spec& spec) {
  spec.describe("Fewer mantissa bits for smaller values",
                "bounded relative error, without error feedback",
                "GComp, near-lossless gradient compression");
  spec.mark_experimental();
  MantissaOptions options;
  options.top_bits = spec.integer("bits", "9", 0, 23, "mantissa bits of the largest values");
  options.top_octaves =
      spec.integer("octaves", "0", 0, 255, "octaves below the largest that keep as many bits");
  options.slope = spec.number<float>("slope", "0.5", 0, 23, "bits dropped per further octave");
  options.fewest_bits = spec.integer("fewest", "3", 0, 23, "mantissa bits of the smallest values");
  options.kept_octaves = spec.integer(
      "prune", "0", 0, 255, "zero the values this many octaves below the largest; 0: none");
  check_options(options);
  const auto code = [options](std::span<const float> values, const Draws&, CodeMemory& memory,
                              Coded& coded) {
    memory.shifted.resize(values.size());
    if (!round_mantissas(values, options, memory.shifted)) return false;
    const ByteSpan bytes = bytes_of(memory.shifted);
    coded.rule = {};
    coded.symbols.assign(bytes.begin(), bytes.end());
    return true;
  };
  Pipeline pipeline;
  pipeline.values = CustomValues{.code = code};
  return from_pipeline(spec, pipeline, read_aggregation(spec));
}

}  // namespace gradwire::lossy
