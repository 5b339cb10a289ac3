#include "training/nodes.h"

#include <gtest/gtest.h>

#include "gradwire/lossy.h"

namespace gradwire::training {
namespace {

using Coders = std::vector<std::uint32_t>;

TEST(TrainingNodes, CodersBalanceTheTensorsInEitherOrder) {
  const std::vector<std::uint64_t> sizes{8, 3, 3, 1};
  const std::vector<bool> all(4, true);
  EXPECT_EQ(choose_coders(sizes, all, 2, CoderOrder::largest_first), (Coders{0, 1, 1, 1}));
  EXPECT_EQ(choose_coders(sizes, all, 2, CoderOrder::last_first), (Coders{1, 0, 1, 0}));
  EXPECT_EQ(choose_coders(sizes, all, 2, CoderOrder::largest_first, 4),
            (Coders{LocalGroup::kSliced, 0, 1, 0}));
}

TEST(TrainingNodes, ARingOfRanksLeavesANodeMoreOftenThanARingOfNodes) {
  const Coders blocks{0, 0, 1, 1};
  EXPECT_EQ(plain_bytes(Ring::of_nodes, blocks, 0, 8000), 4000);
  EXPECT_EQ(plain_bytes(Ring::of_ranks, blocks, 0, 8000), 6000);
  EXPECT_EQ(plain_bytes(Ring::of_ranks, Coders{0, 1, 0, 1}, 0, 8000), 12000);
  EXPECT_EQ(plain_bytes(Ring::of_ranks, Coders{0, 0}, 0, 8000), 0);
  EXPECT_EQ(plain_bytes(Ring::of_nodes, Coders{0, 0}, 0, 8000), 8000);
}

}  // namespace
}  // namespace gradwire::training
