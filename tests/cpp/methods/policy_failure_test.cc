// What a policy does about bad gradients and failed steps must not depend on its plan.
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

using testing::gradient;
using testing::World;

constexpr std::size_t kInMatrix = 3, kInBias = (300 * 40) + 1;  // of kTensors

void fail_on_all_ranks(World& ranks) {
  ranks.exchanges.clear();
  for (const auto& state : ranks.states) state->end_step(false);
  for (LossyBucket& bucket : ranks.buckets) bucket.reset();
}

void exchange_with(World& ranks, std::size_t element, float value) {
  for (unsigned r = 0; r < ranks.data.size(); ++r) ranks.data[r] = gradient(ranks.n, r);
  ranks.data[1][element] = value;
  ranks.exchange_all({});
}

TEST(PolicyFailure, WhatIsNotFiniteIsRefusedInEveryStep) {
  for (const char* spec : {
           "adaptive(target_ms=1e9)",
           "auto(method=topk)",
           "auto(method=dgc)",
           "lgreco(method=topk(start=2),every=3)",
       }) {
    World ranks(spec, 3);
    bool was_uncompressed = false;
    for (std::uint64_t step = 0; step < 30; ++step) {
      for (const auto& [name, chosen] : ranks.states[0]->plan())
        was_uncompressed |= chosen == "none";
      for (const std::size_t element : {kInMatrix, kInBias}) {
        exchange_with(ranks, element, step % 2 == 0 ? NAN : -INFINITY);
        for (const auto& exchange : ranks.exchanges)
          ASSERT_TRUE(exchange->error()) << spec << ", step " << step << ", element " << element;
        const std::optional<Error>& own = ranks.exchanges[1]->error();
        EXPECT_TRUE(own && own->kind() == ErrorKind::invalid_argument);
        fail_on_all_ranks(ranks);
      }
      ranks.step(10 * step);
    }
    EXPECT_TRUE(was_uncompressed || std::string_view(spec) != "auto(method=topk)");
  }
}

TEST(PolicyFailure, WhatIsNotFinitePassesInEveryStepIfTheMethodSaysSo) {
  World ranks("auto(method=topk(nan=pass))", 2);
  for (unsigned step = 0; step < 12; ++step) {
    exchange_with(ranks, kInMatrix, NAN);
    ASSERT_FALSE(ranks.exchanges[0]->error()) << "step " << step;
    EXPECT_TRUE(std::isnan(ranks.data[0][kInMatrix])) << "step " << step;
    for (const auto& state : ranks.states) state->end_step(true);
  }
}

TEST(PolicyFailure, TheNextStepSucceedsAlthoughARankHadNotBegun) {
  for (const char* spec : {"adaptive", "auto(method=topk)", "lgreco(every=2)"}) {
    World ranks(spec, 3);
    for (std::uint32_t step = 0; step < 24; ++step) {
      for (unsigned r = 0; r < 3; ++r) {
        if (r == (step / 4) % 3) continue;
        ranks.data[r] = gradient(ranks.n, r);
        const std::span bytes(reinterpret_cast<std::uint8_t*>(ranks.data[r].data()), 4 * ranks.n);
        ranks.buckets[r].reduce(bytes, step)->cancel(ErrorKind::transport, "a peer has failed");
      }
      fail_on_all_ranks(ranks);
      ASSERT_NO_FATAL_FAILURE(ranks.step(10 * step)) << spec << ", step " << step;
    }
  }
}

}  // namespace
}  // namespace gradwire
