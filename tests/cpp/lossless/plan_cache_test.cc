#include "lossless/plan_cache.h"

#include "lossless/tensor_decoder.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

class PlanCacheTest : public ::testing::Test {
 protected:
  /// Encodes through the cache, checks the bound and the decoded bits, and returns the size.
  std::size_t send(const Owned& tensor, const CompressOptions& options = {}) {
    SCOPED_TRACE(describe(tensor, options));
    Bytes out{42};
    lossless::encode_cached(tensor.view(), options, cache_, memory_, out);
    EXPECT_EQ(out.front(), 42);
    out.resize(out.size() + frame::kTrailerSlack);  // an embedded body's container provides it
    const Bytes padded = exact(std::span(out).subspan(1));
    const auto bytes = std::span(padded).first(padded.size() - frame::kTrailerSlack);
    EXPECT_LE(bytes.size(), lossless::encoded_bound(tensor.dtype, element_count(tensor.shape)));
    const auto body = frame::read_tensor_body(bytes, 0, 0, options.checksum, UINT64_MAX);
    EXPECT_EQ(body.header.dims, tensor.shape);
    Bytes decoded(tensor.data.size());
    lossless::Scratch scratch;
    lossless::TensorDecoder(body, true).decode_all(decoded, scratch);
    EXPECT_TRUE(decoded == tensor.data);
    return bytes.size();
  }

  /// Codes for absent symbols take at most 256 / 2^11 of the code space: 0.1 bit per element of
  /// about 11. The second percent allows for sampling noise between tensors.
  void expect_size_of_a_new_plan(const Owned& tensor, const CompressOptions& options = {}) {
    EXPECT_LE(send(tensor, options), compress(tensor.view(), options).size() * 102 / 100);
  }

  Owned make(DType dtype, Content content = Content::normal, const Shape& shape = {128, 96}) {
    return maker_(dtype, shape, content);
  }
  lossless::PlanCache& cache() { return cache_; }

 private:
  TensorMaker maker_{1};
  lossless::PlanCache cache_;
  lossless::EncoderMemory memory_;
};

TEST_F(PlanCacheTest, ReusesAPlanForOtherBatchesAtEveryLevel) {
  for (const int level : {1, 2, 3}) {
    for (unsigned step = 0; step < 4; ++step) {
      expect_size_of_a_new_plan(make(DType::bf16), {.level = level});
      EXPECT_EQ(cache().reuses(), step);
    }
  }
}

TEST_F(PlanCacheTest, FollowsAChangeOfMagnitude) {
  for (const int level : {1, 2}) {
    Owned tensor = make(DType::bf16);
    send(tensor, {.level = level});
    for (std::size_t i = 1; i < tensor.data.size(); i += 2) tensor.data[i] -= 10;  // times 2^-20
    expect_size_of_a_new_plan(tensor, {.level = level});
    EXPECT_EQ(cache().reuses(), 1u);
  }
}

TEST_F(PlanCacheTest, MovesTheWindowsOfAllGroupsOfChunks) {
  Owned tensor = make(DType::bf16, Content::normal, {2 * 65536});
  const std::size_t uniform = compress(tensor.view()).size();
  for (std::size_t i = 1; i < tensor.data.size() / 2; i += 2) tensor.data[i] -= 8;
  for (unsigned step = 0; step < 2; ++step) {
    EXPECT_LE(send(tensor), uniform * 102 / 100);
    EXPECT_EQ(cache().reuses(), step);
    for (std::size_t i = 1; i < tensor.data.size(); i += 2) tensor.data[i] -= 5;
  }
}

TEST_F(PlanCacheTest, FollowsZeroRowsThatMove) {
  for (unsigned step = 0; step < 3; ++step) {
    Owned tensor = make(DType::bf16);
    const std::size_t quarter = tensor.data.size() / 4;
    std::fill_n(&tensor.data[step * quarter], quarter, 0);
    expect_size_of_a_new_plan(tensor);
    EXPECT_EQ(cache().reuses(), step);
  }
}

TEST_F(PlanCacheTest, ReplansAtOnceForMoreOrFewerFractionBits) {
  for (const Content content : {Content::bf16_values, Content::normal, Content::bf16_values}) {
    expect_size_of_a_new_plan(make(DType::f32, content));
    EXPECT_EQ(cache().reuses(), 0u);
  }
}

TEST_F(PlanCacheTest, ReplansPeriodicallyAndSurvivesMoves) {
  const Owned tensor = make(DType::bf16);
  constexpr unsigned kPeriod = lossless::PlanCache::kMaxReuses + 1;
  for (unsigned step = 0; step < kPeriod + 2; ++step) {
    send(tensor);
    lossless::PlanCache moved = std::move(cache());
    EXPECT_EQ(moved.reuses(), step % kPeriod);
    cache() = std::move(moved);
  }
}

TEST_F(PlanCacheTest, DoesNotReuseAcrossShapesOrDtypes) {
  for (const Owned& tensor : {
           make(DType::bf16),
           make(DType::f16),
           make(DType::f16, Content::normal, {96, 128}),
           make(DType::boolean),
           make(DType::f32, Content::normal, {0, 3}),
       }) {
    send(tensor);
    EXPECT_EQ(cache().reuses(), 0u);
  }
}

// A few foreign elements stay under the drift limit, so the cached tables have to code them.
TEST_F(PlanCacheTest, AnyDataRoundTripAfterAnyOther) {
  constexpr unsigned kRounds = 200;
  const std::vector<Shape> shapes{{4099}, {67, 71}, {32, 16, 3, 3}, {200, 171}};
  TensorMaker maker(2);
  const auto below = [&](std::size_t limit) { return maker.random()() % limit; };
  const auto pick = [&](const auto& values) { return values[below(std::size(values))]; };
  unsigned reused = 0;
  for (unsigned round = 0; round < kRounds; ++round) {
    const CompressOptions options{
        .level = pick(std::array{1, 2, 3}),
        .coder = pick(std::array{Coder::automatic, Coder::huffman, Coder::ans}),
        .tables = pick(std::array{Tables::hybrid, Tables::dynamic, Tables::fixed, Tables::gennorm}),
        .zeros = below(2) == 0 ? Zeros::automatic
                               : pick(std::array{Zeros::none, Zeros::in_band, Zeros::runs}),
        .pairs = below(4) != 0,
        .checksum = below(2) == 0,
        .threads = pick(std::array{1, 2}),
    };
    Owned tensor = maker(pick(kFloats), pick(shapes), pick(kContents));
    const Owned other = maker(tensor.dtype, tensor.shape, pick(kContents));
    send(tensor, options);
    const std::size_t length = 1 + below(tensor.data.size() / 32);
    const std::size_t at = below(tensor.data.size() - length);
    std::copy_n(&other.data[at], length, &tensor.data[at]);
    send(tensor, options);
    reused += cache().reuses() > 0 ? 1 : 0;

    const std::size_t width = element_size(tensor.dtype);
    const auto exponent_shift = static_cast<std::uint8_t>(below(256));
    for (std::size_t i = width - 1; i < tensor.data.size(); i += width) {
      if (tensor.data[i] != 0) tensor.data[i] += exponent_shift;
    }
    send(tensor, options);
    send(other, options);
  }
  EXPECT_GT(reused, kRounds / 2);  // 3 of the 11 contents are stored and leave no plan
}

}  // namespace
}  // namespace gradwire::testing
