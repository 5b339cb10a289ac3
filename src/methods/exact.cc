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
      parse_word("method after a cast", parse_stage(*second).name,
                 {"lossless", "dhuff", "hhuff", "auto"});
    info = info_of(parse_spec(*second));
    if (info.kind == "lossy")
      fail(ErrorKind::invalid_argument,
           "only lossless, dhuff, hhuff or auto can follow a cast. A lossy method takes no cast; "
           "use its own "
           "option, such as values=f16");
  }
  info.cast = dtype;
  return from_declaration(std::move(info), {Use::training});
}

std::string words_text(std::span<const SpecWord> words) {
  std::vector<std::string> settings;
  for (const auto& [key, value] : words) settings.push_back(formatted("{}={}", key, value));
  return joined(settings, ",");
}

/// Adds the parameters that all lossless codecs have, and checks the values of those given.
MethodPtr make_codec(Spec& spec) {
  spec.flag("checksum", true, "XXH3-64 over headers and chunks");
  spec.text("threads", "1", "1 to 1024", "worker threads; the output does not depend on them");
  if (!parse_paper_codec({.name = spec.name(), .words = spec.words()}, {}))
    parse_options(words_text(spec.words()));
  SpecInfo info;
  info.kind = "lossless";
  for (const auto& [key, value] : spec.words()) info.options.emplace_back(key, value);
  using enum Use;
  return from_declaration(std::move(info), {training, reduce_scatter, all_gather, files, deltas});
}

MethodPtr make_paper_codec(Spec& spec, std::string_view summary) {
  spec.describe(summary, "exact",
                "An Efficient Lossless Gradient Compression Technique for Distributed Training "
                "Systems");
  spec.text("zeros", "auto", "auto, runs, bitmap",
            "how zeros are located; auto takes runs if they are few and smaller");
  return make_codec(spec);
}

}  // namespace

std::optional<CompressOptions> parse_paper_codec(const SpecStage& stage,
                                                 const CompressOptions& defaults) {
  if (stage.name != "dhuff" && stage.name != "hhuff") return std::nullopt;
  for (const auto& [key, value] : stage.words) {
    parse_word(formatted("{}: parameter", stage.name), key, {"zeros", "checksum", "threads"});
    if (key == "zeros") parse_word(key, value, {"auto", "runs", "bitmap"});
  }
  CompressOptions options = parse_options(words_text(stage.words), defaults);
  options.level = 1;
  options.coder = stage.name == "dhuff" ? Coder::dhuff : Coder::hhuff;
  return options;
}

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
  spec.text("zeros", "auto", "auto, none, in-band, runs, bitmap",
            "how zeros are located; runs and bitmap both take the smaller of the two");
  spec.flag("pairs", true, "allow joint codes of neighbours");
  return make_codec(spec);
}

MethodPtr make_dhuff(Spec& spec) {
  return make_paper_codec(spec, "D.Huff: zero runs, exponent prediction, a Huffman code per block");
}

MethodPtr make_hhuff(Spec& spec) {
  return make_paper_codec(spec, "H.Huff: zero runs, exponent prediction, fixed Huffman tables");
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
