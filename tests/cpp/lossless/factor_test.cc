#include "lossless/scaled/factor.h"

#include <cfenv>

#include "lossless/plan_cache.h"
#include "lossless/tensor_decoder.h"
#include "support/targets_testing.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

class CommonFactor : public ::testing::Test {
 protected:
  /// Returns the sum of `terms` autocast gradients, each multiplied by 1 / ranks as DDP does.
  Owned divided(const Shape& shape, int ranks, int terms, Content content = Content::normal) {
    Owned tensor = make(shape, content);
    std::normal_distribution<double> noise(1, 0.3);
    for (std::size_t at = 0; at < tensor.data.size(); at += 4) {
      float sum = 0;
      for (int term = 0; term < terms; ++term) {
        const double own = bf16_rounded(load<float>(&tensor.data[at]) * noise(maker_.random()));
        sum += static_cast<float>(own) * (1 / static_cast<float>(ranks));
      }
      store(&tensor.data[at], sum);
    }
    return tensor;
  }

  Owned make(const Shape& shape, Content content) { return maker_(DType::f32, shape, content); }

  /// Overwrites one element in 101 with another kind of content.
  Owned sprinkled(Owned tensor, Content content) {
    const Owned other = make(tensor.shape, content);
    for (std::size_t at = 0; at < tensor.data.size(); at += 404)
      std::memcpy(&tensor.data[at], &other.data[at], 4);
    return tensor;
  }

  static bool has_factor(const Bytes& frame) {
    return tensor_info(frame).fractions.find("factor") != std::string::npos;
  }

 private:
  TensorMaker maker_{1};
};

TEST_F(CommonFactor, BitPatternsSurviveWithSmallCorrections) {
  for (const std::uint32_t factor : {0x80000001U, 0x80200802U, 0xAAAAAB00U, 0xFFFFFFFFU}) {
    std::vector<std::uint32_t> words(50000);
    for (std::uint32_t i = 0; i < words.size(); ++i) words[i] = i * 0x9E3779B1U;
    // The neighbors of zero, of infinity, and of the NaN whose quotient wraps around to zero.
    for (const std::uint32_t center : {0U, 0x7F800000U, 0x7F000000U + (factor >> 8U)}) {
      for (std::uint32_t word = center - 80; word != center + 80; ++word)
        words.insert(words.end(), {word, word ^ 0x80000000U});
    }
    same_on_every_target([&] {
      std::vector<std::uint32_t> quotients(words.size());
      Bytes corrections(words.size());
      lossless::remove_factor(bytes_of(words), factor, quotients.data(), corrections.data());
      EXPECT_LT(std::ranges::max(corrections), lossless::kUsedCorrections);
      EXPECT_EQ(std::ranges::count(quotients, 0U), std::ranges::count(words, 0U));
      lossless::restore_factor(quotients, factor, corrections.data());
      EXPECT_TRUE(quotients == words);
      return corrections;
    });
  }
}

TEST_F(CommonFactor, WorksWithEveryOptionAndAmongOtherValues) {
  const Owned tensor = sprinkled(divided({64, 99}, 3, 3, Content::dead_lines), Content::specials);
  for (int i = 0; i < 60; ++i) {
    const CompressOptions options{
        .level = 1 + i % 3,
        .coder = i < 30 ? Coder::huffman : Coder::ans,
        .tables = static_cast<Tables>(i % 4),
        .zeros = static_cast<Zeros>(i % 5),
    };
    EXPECT_TRUE(has_factor(expect_round_trip(tensor, options)));
  }
}

TEST_F(CommonFactor, EveryDecodingPathRestoresIt) {
  // These are too many chunks to keep between counting and coding. One is constant, and one stored.
  Owned tensor = divided({600, 999}, 6, 2, Content::dead_lines);
  constexpr std::size_t kChunkBytes = std::size_t{4} * 65536;
  std::fill_n(&tensor.data[kChunkBytes], kChunkBytes, 0x3B);
  const Owned noise = make({65536}, Content::random_bits);
  for (std::size_t i = 0; i < kChunkBytes; ++i)
    tensor.data[4 * kChunkBytes + i] = noise.data[i] & (i % 4 == 3 ? 0xBFU : 0xFFU);  // no NaN
  const Bytes frame = expect_round_trip(tensor);
  ASSERT_TRUE(has_factor(frame));
  EXPECT_EQ(tensor_info(frame).constant_chunks, 1U);
  EXPECT_EQ(tensor_info(frame).stored_chunks, 1U);
  EXPECT_TRUE(compress(tensor.view(), {.threads = 3}) == frame);
  EXPECT_TRUE(decompress(frame, {.threads = 3}).data == tensor.data);
  EXPECT_TRUE(decompress_range(frame, 150000, 200000) ==
              exact(std::span(tensor.data).subspan(600000, 200000)));

  Bytes shifted(tensor.data.size() + 1);
  const auto unaligned = std::span(shifted).subspan(1);
  decompress_into(frame, unaligned);
  EXPECT_TRUE(compress({DType::f32, tensor.shape, unaligned}) == frame);

  Bytes sums(tensor.data.size());
  decode_add(frame, sums, DType::f32);
  EXPECT_TRUE(sums == tensor.data);

  Decompressor stream;
  Bytes streamed;
  for (std::size_t at = 0; at < frame.size(); at += 9999)
    stream.feed(std::span(frame).subspan(at, std::min<std::size_t>(9999, frame.size() - at)),
                streamed);
  stream.finish();
  EXPECT_TRUE(streamed == tensor.data);
}

TEST_F(CommonFactor, TheRoundingModeChangesNothing) {
  const Owned tensor = divided({5000}, 12, 12);
  const Bytes frame = compress(tensor.view());
  ASSERT_TRUE(has_factor(frame));
  for (const int mode : {FE_UPWARD, FE_TOWARDZERO, FE_TONEAREST}) {
    ASSERT_EQ(std::fesetround(mode), 0);
    EXPECT_TRUE(same_on_every_target([&] { return expect_round_trip(tensor); }) == frame);
  }
}

TEST_F(CommonFactor, IsNotFoundInOtherData) {
  for (const Content content : kContents) {
    for (const Shape& shape : {Shape{100}, Shape{40, 40}, Shape{100, 30, 3, 3}})
      EXPECT_FALSE(has_factor(compress(make(shape, content).view())));
  }
  EXPECT_FALSE(has_factor(compress(divided({20000}, 16, 16).view())));
}

TEST_F(CommonFactor, LevelThreeWeighsItAgainstKernelPrediction) {
  const Owned tensor = divided({100, 30, 3, 3}, 3, 1, Content::alike_kernels);
  EXPECT_TRUE(has_factor(expect_round_trip(tensor, {.level = 3})));
}

TEST_F(CommonFactor, ACachedPlanFollowsIt) {
  lossless::PlanCache cache;
  lossless::EncoderMemory memory;
  const auto send = [&](const Owned& tensor) {
    Bytes out;
    lossless::encode_cached(tensor.view(), CompressOptions(), cache, memory, out);
    const std::size_t size = out.size();
    out.resize(size + frame::kTrailerSlack);
    const auto body = frame::read_tensor_body(std::span(out).first(size), 0, 0, true, UINT64_MAX);
    Bytes decoded(tensor.data.size());
    lossless::Scratch scratch;
    lossless::TensorDecoder(body, true).decode_all(decoded, scratch);
    EXPECT_TRUE(decoded == tensor.data);
    return body.header.factor >> 16U;
  };
  const Shape shape{128, 96};
  EXPECT_EQ(send(divided(shape, 3, 1)), 0xAAAAU);
  // These values need corrections that the first tensor did not have.
  EXPECT_EQ(send(sprinkled(divided(shape, 3, 1), Content::random_bits)), 0xAAAAU);
  EXPECT_EQ(cache.reuses(), 1U);
  EXPECT_EQ(send(divided(shape, 5, 1)), 0xCCCCU);
  EXPECT_EQ(send(divided(shape, 4, 1)), 0U);
}

}  // namespace
}  // namespace gradwire::testing
