// A bucket's way to a lossy method and back.
#include "training/pass.h"

#include <cmath>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "base/numeric/half.h"
#include "base/simd/simd.h"
#include "lossy/codec/elements.h"

namespace gradwire::training {
namespace {

using ::testing::ElementsAre;

class Numbered {
 public:
  Numbered(DType dtype, const std::vector<float>& values)
      : dtype_(dtype), bytes_(values.size() * element_size(dtype)) {
    lossy::from_floats(values, dtype, bytes_);
  }
  Elements elements() { return {.dtype = dtype_, .bytes = bytes_}; }
  Carried as_mean_of(std::size_t tensor, std::size_t first) const {
    return {.tensor = tensor, .first = first, .dtype = dtype_, .bytes = bytes_};
  }
  std::vector<float> floats() const {
    std::vector<float> values(bytes_.size() / element_size(dtype_));
    lossy::to_floats(bytes_, dtype_, values);
    return values;
  }

 private:
  DType dtype_;
  Bytes bytes_;
};

TEST(TrainingPass, GivesTheMethodOnlyTheNewGradientWithoutItsScale) {
  Pass pass({{1, false}, {2, true}}, 0x1p30);
  Numbered bucket(DType::f16, {1, 10, 20, INFINITY});
  Numbered values(pass.coded_dtype(DType::f16), {7, 7, 7, 7});
  const Numbered earlier(DType::f32, {2, 4});
  const Numbered overflowed(DType::f16, {INFINITY});
  const std::array carried{earlier.as_mean_of(1, 1), overflowed.as_mean_of(2, 3)};
  pass.prepare(bucket.elements(), carried, values.elements());
  EXPECT_THAT(values.floats(), ElementsAre(0x1p-30F, 0x1p-27F, 0x1p-26F, 0));
  pass.restore(values.elements(), carried, bucket.elements());
  EXPECT_THAT(bucket.floats(), ElementsAre(1, 10, 20, INFINITY));
  EXPECT_FALSE(pass.overflows());
}

TEST(TrainingPass, OnlyALossScaleMakesAnOverflowOfWhatIsNotFinite) {
  for (const std::optional<double> scale : {std::optional(2.0), std::optional<double>()}) {
    Pass pass({}, scale);
    Numbered bucket(DType::bf16, {1, INFINITY});
    pass.prepare(bucket.elements(), {}, bucket.elements());
    EXPECT_EQ(pass.overflows(), scale.has_value());
    EXPECT_THAT(bucket.floats(), ElementsAre(scale ? 0 : 1, scale ? 0 : INFINITY));
  }
}

TEST(TrainingPass, AMeanOverflowsExactlyWhereItsCastWould) {
  for (const float mean : {65519.0F, 65520.0F}) {
    Pass pass({}, 1);
    Numbered bucket(DType::f16, {0});
    pass.restore(Numbered(DType::f32, {mean}).elements(), {}, bucket.elements());
    EXPECT_EQ(pass.overflows(), mean == 65520);
  }
}

TEST(TrainingPass, AccumulatedMeansThatOverflowAreInfiniteSoThatTheLoopSkipsThem) {
  Pass pass({{0, false}}, 1);
  Numbered bucket(DType::f16, {0, 0});
  const Numbered earlier(DType::f16, {-40000, 8});
  pass.restore(Numbered(DType::f32, {-40000, 8}).elements(), std::array{earlier.as_mean_of(0, 0)},
               bucket.elements());
  EXPECT_THAT(bucket.floats(), ElementsAre(-INFINITY, 16));
}

TEST(TrainingPass, EveryFiniteHalfComesBackOnEveryCpu) {
  std::vector<float> all;
  for (std::uint16_t bits = 1; bits < 0x7c00; ++bits) all.push_back(from_f16(bits));
  const simd::Target usual = simd::target();
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    Pass pass({}, 1000);
    Numbered bucket(DType::f16, all);
    Numbered values(DType::f32, all);
    pass.prepare(bucket.elements(), {}, values.elements());
    EXPECT_TRUE(
        std::ranges::equal(values.floats(), all, {}, {}, [](float value) { return value / 1000; }));
    std::ranges::fill(bucket.elements().bytes, 0);
    pass.restore(values.elements(), {}, bucket.elements());
    EXPECT_EQ(bucket.floats(), all);
    EXPECT_FALSE(pass.overflows());
  }
  simd::use(usual);
}

}  // namespace
}  // namespace gradwire::training
