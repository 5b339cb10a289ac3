// Biases and norms under a lossy method, which a gather sends in one body.
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

using testing::Floats;
using testing::gradient;
using testing::World;

std::vector<LossyTensor> vectors_of(std::uint64_t count, std::uint64_t length) {
  std::vector<LossyTensor> tensors;
  tensors.reserve(count);
  for (std::uint64_t i = 0; i < count; ++i)
    tensors.push_back({.name = std::to_string(i), .shape = {length}});
  return tensors;
}

TEST(ShortTensors, CostTheBytesOfOneVectorWithTheirElements) {
  const auto sent = [](const std::vector<LossyTensor>& tensors) {
    World ranks("topk", 2, tensors);
    ranks.step(1);
    return ranks.exchanges[0]->stats().to_owners.sent();
  };
  EXPECT_EQ(sent(vectors_of(500, 16)), sent(vectors_of(1, 8000)));
}

TEST(ShortTensors, GetExactMeansBetweenOtherTensors) {
  // They fill more than a piece, and two exact tensors are too long to join them.
  std::vector<LossyTensor> tensors = vectors_of(20, 4001);
  tensors.insert(tensors.begin() + 3, {.name = "matrix", .shape = {300, 300}});
  tensors.insert(tensors.begin() + 5, {.name = "long", .shape = {8193}});
  tensors.insert(tensors.begin() + 6, {.name = "table", .shape = {40, 40}, .exact = true});
  tensors.insert(tensors.begin() + 9, {.name = "gate", .shape = {4, 4}, .exact = true});
  tensors.push_back({.name = "scalar", .shape = {}});
  for (const char* spec : {"topk", "topk(way=gather)", "topk(start=1)", "qsgd"}) {
    for (const unsigned world : {1U, 2U, 3U}) {
      World ranks(spec, world, tensors);
      ranks.step(7);
      Floats means(ranks.n);
      for (unsigned r = 0; r < world; ++r)
        std::ranges::transform(means, gradient(ranks.n, 7 + r), means.begin(), std::plus());
      for (float& mean : means) mean *= 1.0F / static_cast<float>(world);
      std::size_t first = 0;
      for (const LossyTensor& tensor : tensors) {
        const std::size_t n = testing::count({tensor});
        const bool is_exact =
            std::ranges::equal(bytes_of(std::span(means).subspan(first, n)),
                               bytes_of(std::span(ranks.data[0]).subspan(first, n)));
        EXPECT_TRUE(is_exact || tensor.name == "matrix") << spec << ", " << tensor.name;
        first += n;
      }
    }
  }
}

}  // namespace
}  // namespace gradwire
