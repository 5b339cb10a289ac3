// The states that a job takes over from one with other replicas or shards.
#include "methods/inheritance.h"

#include <cmath>
#include <deque>
#include <random>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace gradwire::lossy {
namespace {

using ::testing::ElementsAre;

TensorCoder dgc_coder_of(const Shard& shard) {
  Pipeline pipeline;
  pipeline.feedback.kind = feedback::FeedbackKind::dgc;
  return {pipeline, "w", shard.padded, shard.replica, shard.replicas};
}

void expect_sums_rounded_once(unsigned old_world, unsigned world) {
  constexpr std::size_t kElements = 20;
  std::mt19937 random(old_world);
  std::deque<TensorCoder> coders;
  std::vector<Heir::Ancestor> old;
  for (unsigned rank = 0; rank < old_world; ++rank) {
    const auto shard = Shard::whole({5, 4}, rank, old_world);
    old.push_back({.coder = &coders.emplace_back(dgc_coder_of(shard)), .shard = shard});
    for (const LossyArray kind : kOwnArrays)
      for (float& value : coders.back().writable_array(kind))
        value = std::normal_distribution<float>()(random);
  }
  for (unsigned rank = 0; rank < world; ++rank) {
    const auto shard = Shard::whole({5, 4}, rank, world);
    TensorCoder coder = dgc_coder_of(shard);
    Heir heir(coder, shard, old_world);
    heir.take(old);
    heir.finish();
    for (const LossyArray kind : kOwnArrays) {
      for (std::size_t i = 0; i < kElements; ++i) {
        double sum = 0;
        for (unsigned k = rank; k < old_world; k += world) sum += double{coders[k].array(kind)[i]};
        const float factor = static_cast<float>(world) / static_cast<float>(old_world);
        EXPECT_EQ(coder.writable_array(kind)[i], static_cast<float>(sum) * factor);
      }
    }
  }
}

TEST(Heir, KeepsTheMeanOfAllReplicas) {
  for (const unsigned old_world : {1U, 3U, 5U})
    for (const unsigned world : {1U, 2U, 5U, 7U}) expect_sums_rounded_once(old_world, world);
}

TEST(Heir, TakesItsOwnRowsAndOneMomentumOfTheMeans) {
  const Shard rows = Shard::whole({3, 1}, 0, 1).rows(1, 2);
  TensorCoder coder = dgc_coder_of(rows);
  Heir heir(coder, rows, 2);
  for (unsigned replica = 0; replica < 2; ++replica) {
    const auto shard = Shard::whole({3, 1}, replica, 2);
    TensorCoder old = dgc_coder_of(shard);
    for (const LossyArray kind : {LossyArray::residual, LossyArray::mean_momentum})
      std::ranges::copy(std::array{1.0F, 2.0F, 3.0F}, old.writable_array(kind).begin());
    const Heir::Ancestor ancestor{.coder = &old, .shard = shard};
    heir.take({&ancestor, 1});
  }
  heir.finish();
  for (const LossyArray kind : {LossyArray::residual, LossyArray::mean_momentum})
    EXPECT_THAT(std::vector(coder.array(kind).begin(), coder.array(kind).end()), ElementsAre(2, 3));
  EXPECT_TRUE(coder.array(LossyArray::momentum).empty());
}

}  // namespace
}  // namespace gradwire::lossy
