// The default's choice between the hybrid Huffman codec and its own pipelines.

#include "lossless/plan_cache.h"
#include "lossless/tensor_decoder.h"
#include "support/tensor_testing.h"

namespace gradwire::testing::hybrid_plan_test {
namespace {

Owned flat(Owned tensor) {
  tensor.shape = {element_count(tensor.shape)};
  return tensor;
}

/// Returns normal values, of which a share is kept. The others become zeros, with or without
/// their signs. Each row of 1,024 has its own scale, up to `octaves` above the lowest.
Owned gradient(DType dtype, std::uint64_t rows, double octaves, double kept = 1,
               bool keeps_signs = false, std::uint64_t seed = 0) {
  std::mt19937_64 random(seed);
  std::normal_distribution<double> normal;
  std::uniform_real_distribution<double> uniform;
  Owned tensor{.dtype = dtype, .shape = {rows, 1024}, .data = {}};
  double scale = 1;
  for (std::uint64_t i = 0; i < rows * 1024; ++i) {
    if (i % 1024 == 0) scale = 0.01 * std::exp2(octaves * uniform(random));
    double value = scale * normal(random);
    if (uniform(random) >= kept) value = keeps_signs ? value * 0 : 0;
    const std::uint64_t bits = bits_of(dtype, value);
    for (std::size_t b = 0; b < element_size(dtype); ++b)
      tensor.data.push_back(static_cast<std::uint8_t>(bits >> 8 * b));
  }
  return tensor;
}

bool takes_hybrid(const Owned& tensor, const CompressOptions& options = {}) {
  return tensor_info(expect_round_trip(tensor, options)).pipeline == "hybrid_huffman";
}

std::size_t size_of(const Owned& tensor, const CompressOptions& options = {}) {
  return expect_round_trip(tensor, options).size();
}

TEST(HybridPlan, AFlatGradientTakesItAtLevels2And3) {
  for (const DType dtype : {DType::f32, DType::bf16, DType::f16}) {
    const Owned matrix = gradient(dtype, 128, 6);
    EXPECT_FALSE(takes_hybrid(matrix));
    EXPECT_TRUE(takes_hybrid(flat(matrix)));
    EXPECT_TRUE(takes_hybrid(flat(matrix), {.level = 3}));
    EXPECT_LT(size_of(flat(matrix)), size_of(flat(matrix), {.level = 1}));
  }
}

TEST(HybridPlan, AVectorKeepsItsPipelineWhereThatIsSmaller) {
  const Owned weights = flat(gradient(DType::bf16, 256, 0));
  const Owned sums = TensorMaker(1)(DType::f32, {1U << 18U}, Content::mean_of_bf16);
  for (const Owned& tensor : {weights, sums})
    EXPECT_LE(size_of(tensor), size_of(tensor, {.coder = Coder::hhuff}));
  EXPECT_FALSE(takes_hybrid(weights));
}

TEST(HybridPlan, LayersThatDifferOnlyInTheirScalesKeepTheirChunkGroups) {
  Owned layers = flat(gradient(DType::bf16, 512, 0));
  // One more in the upper byte multiplies by 4, and the scale changes after every two chunks.
  for (std::size_t i = 1; i < layers.data.size(); i += 2)
    layers.data[i] = static_cast<std::uint8_t>(layers.data[i] + i / (4 * 65536));
  EXPECT_FALSE(takes_hybrid(layers));
  EXPECT_LT(size_of(layers), size_of(layers, {.coder = Coder::hhuff}));
}

TEST(HybridPlan, AShortVectorIsNotWorthTheTrial) {
  EXPECT_FALSE(takes_hybrid(flat(gradient(DType::bf16, 39, 6))));
  EXPECT_TRUE(takes_hybrid(flat(gradient(DType::bf16, 40, 6))));
}

TEST(HybridPlan, StatedOptionsKeepTheirMeaning) {
  const Owned tensor = flat(gradient(DType::bf16, 128, 6));
  for (const CompressOptions& options : {
           CompressOptions{.level = 1},
           {.coder = Coder::ans},
           {.tables = Tables::gennorm},
           {.zeros = Zeros::none},
       })
    EXPECT_FALSE(takes_hybrid(tensor, options));
}

TEST(HybridPlan, AMaskedGradientIsSmallerThanAtLevel0) {
  for (const DType dtype : {DType::f32, DType::bf16, DType::f16}) {
    for (const std::uint64_t rows : {2, 256}) {
      for (const double kept : {0.01, 0.1, 0.5}) {
        const Owned masked = gradient(dtype, rows, 2, kept, true);
        EXPECT_LT(size_of(masked), size_of(masked, {.level = 0})) << rows << " rows, " << kept;
      }
    }
  }
}

TEST(HybridPlan, AVerySparseGradientIsAboutAsSmallAsUnderHhuff) {
  for (std::uint64_t seed = 0; seed < 10; ++seed) {
    const Owned sparse = gradient(DType::f32, 1024, 0, 0.001, false, seed);
    EXPECT_LE(size_of(sparse), size_of(sparse, {.coder = Coder::hhuff}) * 13 / 10) << seed;
  }
}

TEST(HybridPlan, ACachedPlanIsReusedAndGivenUp) {
  lossless::PlanCache cache;
  lossless::EncoderMemory memory;
  const auto is_hybrid = [&](const Owned& tensor) {
    Bytes body;
    const CompressOptions defaults;
    lossless::encode_cached(tensor.view(), defaults, cache, memory, body);
    const std::size_t size = body.size();
    body.resize(size + frame::kTrailerSlack);
    const auto parsed =
        frame::read_tensor_body(std::span(body).first(size), 0, 0, true, UINT64_MAX);
    Bytes decoded(tensor.data.size());
    lossless::Scratch scratch;
    lossless::TensorDecoder(parsed, true).decode_all(decoded, scratch);
    EXPECT_TRUE(decoded == tensor.data);
    return parsed.header.pipeline == frame::Pipeline::hybrid_huffman;
  };
  for (unsigned step = 0; step < 4; ++step) {
    EXPECT_TRUE(is_hybrid(flat(gradient(DType::bf16, 64, 6, 1, false, step))));
    EXPECT_EQ(cache.reuses(), step);
  }
  const Owned weights = flat(gradient(DType::bf16, 64, 0));
  for (unsigned step = 0; step < lossless::PlanCache::kMaxReuses; ++step) is_hybrid(weights);
  EXPECT_FALSE(is_hybrid(weights));
}

}  // namespace
}  // namespace gradwire::testing::hybrid_plan_test
