// What coded symbols take beside their empirical entropy, and pipelines that do not compose.
#include <cmath>
#include <map>

#include <gtest/gtest.h>

#include "lossy/codec/body.h"
#include "lossy/codec/code_values.h"
#include "methods/registry.h"
#include "support/error_testing.h"
#include "support/method_specs.h"

namespace gradwire::lossy {
namespace {

constexpr std::size_t kValues = 1 << 20;

/// Laplace variables whose scale differs by row, as gradients' do.
const std::vector<float>& gradient() {
  static const std::vector<float> values = [] {
    std::vector<float> drawn(kValues);
    for (std::size_t i = 0; i < kValues; ++i) {
      const std::uint64_t bits = random_bits(5, i);
      const double uniform = (static_cast<double>(bits >> 11) + 1) * 0x1p-53;
      const double scale = 1e-3 * std::exp2(static_cast<double>(i / 1024 % 5));
      drawn[i] = static_cast<float>((bits & 1 ? scale : -scale) * std::log(uniform));
    }
    return drawn;
  }();
  return values;
}

/// The same to a power of its magnitude: the higher, the fewer values are near the largest.
std::vector<float> heavy_tails(double power) {
  std::vector<float> values = gradient();
  for (float& value : values)
    value = std::copysign(static_cast<float>(std::pow(std::fabs(double{value}), power)), value);
  return values;
}

/// Bits a symbol of a code that knows the shares of all symbols.
double entropy(const Coded& coded) {
  const std::size_t width = element_size(coded.rule.dtype);
  std::map<std::uint32_t, std::size_t> counts;
  for (std::size_t at = 0; at < coded.symbols.size(); at += width)
    ++counts[width == 1 ? coded.symbols[at] : load<std::uint16_t>(&coded.symbols[at])];
  const double n = static_cast<double>(coded.symbols.size() / width);
  double bits = 0;
  for (const auto& [symbol, count] : counts)
    bits -= static_cast<double>(count) / n * std::log2(static_cast<double>(count) / n);
  return bits;
}

ParsedMethod for_training(std::string_view spec) { return parse_method(spec, Use::training); }
Pipeline pipeline_of(std::string_view spec) { return for_training(spec).method->pipeline(); }

class CodedBits : public ::testing::TestWithParam<const char*> {};

TEST_P(CodedBits, AreNearTheSymbolsEntropy) {
  const Pipeline pipeline = pipeline_of(GetParam());
  CodeMemory codes;
  Coded coded;
  BodyMemory memory;
  Bytes body;
  ASSERT_TRUE(code_values(gradient(), pipeline.values, {1, 0}, codes, coded));
  const std::vector<std::uint64_t> dims{1024, 1024};
  const BodyBytes bytes = write_body({.dims = dims}, coded, frame::BodyEnd::none, 0, memory, body);
  const double bits = 8.0 * static_cast<double>(bytes.values) / static_cast<double>(kValues);
  EXPECT_LE(bits, 1.03 * entropy(coded)) << entropy(coded);
  RecordProperty("bits", std::to_string(bits));
  RecordProperty("entropy", std::to_string(entropy(coded)));
}

INSTANTIATE_TEST_SUITE_P(Methods, CodedBits,
                         ::testing::Values("qsgd", "qsgd(levels=1)", "qsgd(levels=127)", "qgz",
                                           "qgz(bits=8)", "terngrad", "natural", "sign", "efsign",
                                           "onebit", "gennorm", "gennorm(levels=3)", "co3",
                                           "cast(values=e4m3)", "cast(values=int8)"));

TEST(CodedBits, OfSymbolsThatAreMostlyZeroAreNearTheirEntropyToo) {
  const std::vector<std::uint64_t> dims{1024, 1024};
  for (const char* spec : {"terngrad(clip=0)", "qsgd(levels=3,bucket=0)", "gennorm(levels=5)",
                           "qsgd(levels=200,bucket=0)"}) {
    const Pipeline pipeline = pipeline_of(spec);
    for (const double power : {1.0, 1.5, 2.0}) {
      CodeMemory codes;
      Coded coded;
      BodyMemory memory;
      Bytes body;
      ASSERT_TRUE(code_values(heavy_tails(power), pipeline.values, {1, 0}, codes, coded));
      const BodyBytes bytes =
          write_whole_body({.dims = dims}, coded, frame::BodyEnd::none, 0, memory, body);
      const double bits = 8.0 * static_cast<double>(bytes.whole) / static_cast<double>(kValues);
      EXPECT_LE(bits, 1.03 * entropy(coded)) << spec << ", power " << power;
      RecordProperty(spec + std::to_string(power), std::to_string(bits / entropy(coded)));
    }
  }
}

TEST(MethodSpec, WhatDoesNotComposeIsRefused) {
  const std::pair<const char*, const char*> cases[] = {
      {"topk(feedback=false)", "force=true"},
      {"randomk(feedback=true)", "unbiased=true cannot be combined with error feedback"},
      {"qsgd(rounding=nearest)", "force=true"},
      {"randomk(unbiased=false)", "force=true"},
      {"randomk(values=int8)", "force=true"},
      {"efsign(feedback=false)", "force=true"},
      {"onebit(feedback=false)", "force=true"},
      {"gennorm(feedback=false)", "force=true"},
      {"co3(feedback=false)", "force=true"},
      {"lhc(feedback=false)", "force=true"},
      {"powersgd(feedback=false)", "force=true"},
      {"acpsgd(feedback=false)", "force=true"},
      {"threshold(warmup=4)", "parameter 'warmup' is unknown"},
      {"topk(keep=0)", "keep: 0 given"},
      {"topk(keep=1.5)", "keep: 1.5 given"},
      {"topk(keep=nan)", "keep: nan given"},
      {"dgc(momentum=1)", "momentum: 1 given"},
      {"dgc(level=3)", "dgc: parameter 'level' is unknown"},
      {"topk(keep=0.1,keep=0.1)", "given twice"},
      {"topk(keep)", "has no value"},
      {"topk(keep=0.1", "does not end with ')'"},
      {"topkk", "did you mean 'topk'"},
      {"sidco(model=normal)", "model 'normal' is unknown"},
      {"topk(schedule=0.5/2)", "schedule: 2 given"},
      {"thc(bits=4,top=9)", "top: 9 given, at least 15 needed"},
      {"thc(rotation=1000)", "rotation: 1000 given"},
      {"qgz(rotation=48)", "rotation: 48 given"},
      {"qgz(rotation=131072)", "rotation: 131072 given"},
      {"lhc(cells=0.05)", "cells"},
      {"powersgd(matrix_rank=0)", "matrix_rank: 0 given"},
      {"co3(exponent_bits=5,fraction_bits=4)", "bits"},
      {"gcomp(bits=2,fewest=9)", "fewest"},
      {"threshold(bound=-1)", "bound: -1 given"},
      {"lgc(feedback=false)", "force=true"},
      {"lgc(mode=star)", "mode 'star' is unknown"},
      {"lgc(innovation=0)", "innovation: 0 given"},
  };
  for (const auto& [spec, words] : cases) {
    const std::string message =
        gradwire::testing::refusal(ErrorKind::invalid_argument, [&] { for_training(spec); });
    EXPECT_NE(message.find(words), std::string::npos) << spec << ": " << message;
  }
}

TEST(MethodSpec, FilesTakeNoRotation) {
  EXPECT_EQ(parse_method("qgz(bits=8)", Use::files).canonical, "qgz(bits=8)");
  const std::string message = gradwire::testing::refusal(
      ErrorKind::invalid_argument, [] { parse_method("qgz(rotation=32)", Use::files); });
  EXPECT_NE(message.find("qgz(rotation=32) works between ranks only"), std::string::npos)
      << message;
}

TEST(MethodSpec, WhatIsRefusedWithoutForceIsTakenWithIt) {
  for (const char* spec :
       {"topk(feedback=false,force=true)", "randomk(unbiased=false,force=true)",
        "randomk(unbiased=false,feedback=true)", "efsign(feedback=false,force=true)",
        "gennorm(feedback=false,force=true)", "powersgd(feedback=false,force=true)"})
    EXPECT_NO_THROW(for_training(spec)) << spec;
}

TEST(MethodSpec, ACastToTheSameFloatsStaysOneWhateverItsBucket) {
  const Pipeline pipeline = pipeline_of("cast(values=f32,bucket=256)");
  EXPECT_TRUE(std::holds_alternative<ExactValues>(pipeline.values));
  const Pipeline levels = pipeline_of("cast(bucket=256,values=int8)");
  EXPECT_EQ(bucket_of(levels.values), 256u);
}

TEST(MethodSpec, TheCanonicalFormHasNoDefaultsAndOneOrder) {
  EXPECT_EQ(for_training(" topk ( keep = 0.010 ) ").canonical, "topk");
  EXPECT_EQ(for_training("topk(values=f16,keep=1e-3)").canonical, "topk(keep=0.001,values=f16)");
  EXPECT_EQ(for_training("dgc(mask=1,nesterov=0,values=fp16)").canonical, "dgc");
  EXPECT_EQ(for_training("dgc(mask=0)").canonical, "dgc(mask=false)");
  for (const Method& method : registered_methods()) {
    const auto parse = [&](std::string_view spec) {
      if (method.uses == "gossip") return parse_method(spec, Use::gossip);
      if (method.uses == "pipelines") return parse_method(spec, Use::pipelines);
      return parse_method(spec, method.uses == "deltas" ? Use::deltas : Use::training,
                          Defaults::tuned);
    };
    const std::string_view spec = testing::spec_of(method);
    EXPECT_EQ(parse(spec).canonical, spec);
    std::string full;
    for (const MethodParameter& parameter : method.parameters) {
      if (parameter.name == "defaults") continue;
      full += full.empty() ? "" : ",";
      full += std::string(parameter.name) + "=";
      full += parameter.name == "bound" ? "0.01" : parameter.default_value;
    }
    EXPECT_EQ(parse(std::string(method.name) + "(" + full + ")").canonical, spec);
  }
}

}  // namespace
}  // namespace gradwire::lossy
