#include "methods/exact.h"

#include "base/fail.h"
#include "methods/registry.h"

namespace gradwire::lossy {
namespace {

class DeclaredMethod final : public LossyMethod {
 public:
  DeclaredMethod(SpecInfo info, std::vector<Use> uses)
      : LossyMethod(Pipeline()), info_(std::move(info)), uses_(std::move(uses)) {}

  bool supports(Use use) const override { return std::ranges::find(uses_, use) != uses_.end(); }
  void declare(SpecInfo& info) const override { info = info_; }

 private:
  SpecInfo info_;
  std::vector<Use> uses_;
};

MethodPtr cast_to(DType dtype, std::string_view long_name, Spec& spec) {
  spec.describe(formatted("Cast to {}, then a plain all-reduce; or as in {}+lossless and {}+auto",
                          long_name, spec.name(), spec.name()),
                "lossy", "");
  SpecInfo info;
  info.kind = "none";
  if (const auto second = spec.take_second_stage()) {
    if (!is_registered(*second))
      parse_word("method after a cast", parse_stage(*second).name, {"lossless", "auto"});
    info = info_of(parse_spec(*second));
    if (info.kind == "lossy")
      fail(ErrorKind::invalid_argument,
           "only lossless or auto can follow a cast. A lossy method takes no cast; use its own "
           "option, such as values=f16");
  }
  info.cast = dtype;
  return from_declaration(std::move(info), {Use::training});
}

}  // namespace

MethodPtr from_declaration(SpecInfo info, std::vector<Use> uses) {
  return std::make_unique<DeclaredMethod>(std::move(info), std::move(uses));
}

MethodPtr make_lossless(Spec& spec) {
  spec.describe("Bit-exact compression", "exact", "");
  spec.text("level", "2", "0 to 3",
            "0: single pass, 1: entropy-coded exponents, 2: scale and sign prediction, 3: value "
            "prediction");
  spec.text("coder", "auto", "auto, huffman, ans, stored", "entropy coder");
  spec.text("tables", "hybrid", "hybrid, dynamic, static, gennorm", "where code tables come from");
  spec.text("zeros", "auto", "auto, none, in-band, runs, bitmap", "how zeros are located");
  spec.flag("pairs", true, "allow joint codes of neighbours");
  spec.flag("checksum", true, "XXH3-64 over headers and decoded chunks");
  spec.text("threads", "1", "1 to 1024", "worker threads; the output does not depend on them");
  SpecInfo info;
  info.kind = "lossless";
  std::vector<std::string> settings;
  for (const auto& [key, value] : spec.words()) {
    info.options.emplace_back(key, value);
    settings.push_back(formatted("{}={}", key, value));
  }
  parse_options(joined(settings, ","));  // checks the values
  using enum Use;
  return from_declaration(std::move(info), {training, reduce_scatter, all_gather, files, deltas});
}

MethodPtr make_none(Spec& spec) {
  spec.describe("No compression", "exact", "");
  SpecInfo info;
  info.kind = "none";
  return from_declaration(std::move(info),
                          {Use::training, Use::reduce_scatter, Use::all_gather, Use::files});
}

MethodPtr make_bf16(Spec& spec) { return cast_to(DType::bf16, "bfloat16", spec); }

MethodPtr make_fp16(Spec& spec) { return cast_to(DType::f16, "float16", spec); }

MethodPtr make_blockwise(Spec& spec) {
  spec.describe("Hadamard transform and stochastic rounding on the model's device", "lossy",
                "Jia et al. 2024, SDP4Bit");
  const bool has_four = spec.choice("bits", "8", {"4", "8"}, "per value between nodes") == 0;
  SpecInfo info;
  info.kind = "blockwise";
  info.options.emplace_back("bits", has_four ? "4" : "8");
  return from_declaration(std::move(info), {Use::training, Use::reduce_scatter});
}

}  // namespace gradwire::lossy
