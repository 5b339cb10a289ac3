// dgc's `clip` limits every tensor of its spec, also those that a step sends losslessly.
#include "gradwire/updates.h"
#include "support/lossy_testing.h"

namespace gradwire::testing {
namespace {

constexpr double kClip = 0.01;

double norm_of_values(std::span<const float> values) {
  double squares = 0;
  for (const double value : values) squares += value * value;
  return std::sqrt(squares);
}

/// The mean of World::step's gradients. Each tensor that is not `exact` is clipped on each rank.
Floats clipped_mean(const std::vector<LossyTensor>& tensors, unsigned world,
                    std::optional<double> given_norm = {}) {
  Floats mean(count(tensors));
  for (unsigned r = 0; r < world; ++r) {
    const Floats own = gradient(mean.size(), r);
    std::size_t first = 0;
    for (const LossyTensor& tensor : tensors) {
      const std::size_t n = count({tensor});
      const double norm = given_norm.value_or(norm_of_values(std::span(own).subspan(first, n)));
      const double factor = tensor.exact ? 1 : std::min(1.0, kClip * std::sqrt(world) / norm);
      for (std::size_t i = first; i < first + n; ++i)
        mean[i] += static_cast<float>(factor * own[i] / world);
      first += n;
    }
  }
  return mean;
}

/// Each value is rounded a few times, by 2^-24 of a term of the mean.
void expect_close_to(const Floats& found, const Floats& wanted) {
  EXPECT_LE(distance(found, wanted), 1e-6 * norm_of_values(wanted));
}

std::vector<LossyTensor> tensors_to_clip() {
  return {
      {.name = "weight", .shape = {64, 50}},
      {.name = "long bias", .shape = {5000}},
      {.name = "scalar below the limit", .shape = {}},
      {.name = "exact", .shape = {3}, .exact = true},
  };
}

TEST(Clipping, ActsOnTheDenseStartAndOnExemptTensorsInEveryAggregation) {
  for (const char* spec : {
           "dgc(clip=0.01,start=5,momentum=0.9)",
           "dgc(clip=0.01,keep=1,values=f32,way=gather,defaults=plain)",
           "dgc(clip=0.01,keep=1,values=f32,way=two_shot,defaults=plain)",
           "dgc(clip=0.01,dense_below=100000,momentum=0.9)",
           "auto(method=dgc(clip=0.01,start=5,momentum=0.9))",
           "qsgd\ndgc(clip=0.01,start=5,momentum=0.9)\tweight\tlong bias\tscalar below the limit",
       }) {
    for (const unsigned ranks : {1U, 2U, 3U}) {
      SCOPED_TRACE(std::string(spec) + " on " + std::to_string(ranks));
      World world(spec, ranks, tensors_to_clip());
      world.step(0);
      expect_close_to(world.data[0], clipped_mean(tensors_to_clip(), ranks));
    }
  }
}

TEST(Clipping, TakesTheCallersNormForLosslessTensorsToo) {
  World world("dgc(clip=0.01,start=5,momentum=0.9)", 2, tensors_to_clip());
  world.step(0, {.gradient_norm = 3.0});
  expect_close_to(world.data[0], clipped_mean(tensors_to_clip(), 2, 3.0));
}

TEST(Clipping, ChangesNoBitBelowTheLimit) {
  World clipped("dgc(clip=1000,keep=0.01,start=2,defaults=plain)", 2);
  World plain("dgc(keep=0.01,start=2,defaults=plain)", 2);
  for (std::uint64_t step = 0; step < 4; ++step) {
    clipped.step(2 * step);
    plain.step(2 * step);
    EXPECT_EQ(clipped.data[0], plain.data[0]);
  }
}

TEST(Clipping, PassesALosslessTensorThatIsNotFiniteOnAsItIs) {
  World world("dgc(clip=0.01,start=1,momentum=0.9)", 1, {{.name = "bias", .shape = {2}}});
  world.data[0] = {INFINITY, 5};
  world.exchange_all({});
  EXPECT_EQ(world.data[0], (Floats{INFINITY, 5}));
}

TEST(Clipping, KeepsCallersFromSendingATensorPastTheMethod) {
  const LossyState state("dgc(clip=1,start=5)", 0, 2);
  EXPECT_FALSE(state.is_lossless(tensors_to_clip()[1]));
  EXPECT_TRUE(state.is_lossless(tensors_to_clip()[3]));
}

TEST(Clipping, ActsOnVectorsInFilesAndUpdates) {
  const Floats values{3, 4};
  const std::vector<std::uint64_t> shape{2};
  const TensorView vector{.dtype = DType::f32, .shape = shape, .data = bytes_of(values)};
  const Floats halves{1.5F, 2};
  const char* const spec = "dgc(keep=0.001,clip=2.5,defaults=plain)";
  for (const Bytes& frame :
       {compress_lossy(vector, spec), compress_update(vector, spec, "bias", 0, {}).frame})
    EXPECT_TRUE(std::ranges::equal(decompress(frame).data, bytes_of(halves)));
  EXPECT_TRUE(compress_update(vector, "dgc(keep=0.001,clip=5)", "bias", 0, {}).frame.empty());
}

}  // namespace
}  // namespace gradwire::testing
