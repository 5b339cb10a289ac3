// Ranks that choose different schemes for the same sparse exchange.
#include "support/lossy_testing.h"
#include "support/multiplexer_testing.h"

namespace gradwire::testing {
namespace {

constexpr unsigned kSparseRanks = 3;

World sparse_world(const std::string& way) {
  // Two pieces.
  return {"topk(values=f32,way=" + way + ")",
          kSparseRanks,
          {
              {.name = "a", .shape = {300, 600}},
              {.name = "bias", .shape = {30}},
              {.name = "b", .shape = {200, 100}},
          }};
}

/// Rank 1 sends everything and takes two shots; the others send little and gather.
std::unique_ptr<Exchange> start_uneven(World& ranks, unsigned rank) {
  ranks.data[rank] = gradient(ranks.n, rank);
  const std::span bytes(reinterpret_cast<std::uint8_t*>(ranks.data[rank].data()), 4 * ranks.n);
  return ranks.buckets[rank].reduce(bytes, 0, {.keep = rank == 1 ? 1.0 : 1e-3});
}

std::vector<Exchange*> start_all_uneven(World& ranks) {
  std::vector<Exchange*> pointers;
  pointers.reserve(kSparseRanks);
  for (unsigned r = 0; r < kSparseRanks; ++r)
    pointers.push_back(ranks.exchanges.emplace_back(start_uneven(ranks, r)).get());
  return pointers;
}

TEST(SparseChoice, DifferentChoicesGiveTheMeansOfAGatherOnBothTransports) {
  World gather = sparse_world("gather");
  Loopback(start_all_uneven(gather), 1).run();

  World stepped = sparse_world("smaller");
  Loopback(start_all_uneven(stepped), 1).run();
  EXPECT_TRUE(stepped.data == gather.data);
  for (unsigned r = 0; r < kSparseRanks; ++r) {
    const WayBytes& means = stepped.exchanges[r]->stats().from_owners;
    EXPECT_GT(means.payload, 0U);
    EXPECT_EQ(means.original > 0, r == 1);  // counted by the ranks that chose two shots
  }

  World multiplexed = sparse_world("smaller");
  SimulatedNetwork network(kSparseRanks, {.window_bytes = 50000, .segment_bytes = 8192}, 3);
  network.plan(1, [&](unsigned r, std::size_t /*bucket*/) { return start_uneven(multiplexed, r); });
  network.run_at_random(1);
  EXPECT_TRUE(network.is_finished());
  EXPECT_TRUE(multiplexed.data == gather.data);
}

TEST(SparseChoice, AFailedRankStillAnnouncesItsChoice) {
  for (unsigned failing = 0; failing < kSparseRanks; ++failing) {
    World ranks = sparse_world("smaller");
    const std::vector<Exchange*> pointers = start_all_uneven(ranks);
    pointers[failing]->cancel(ErrorKind::limit, "out of memory");
    Loopback(pointers, failing).run();
    for (const Exchange* exchange : pointers) {
      EXPECT_TRUE(exchange->done() && !exchange->lost());
      EXPECT_TRUE(exchange->error());
    }
  }
}

TEST(SparseChoice, ADamagedPayloadOfTheOtherSchemeFailsAllRanks) {
  for (const unsigned receiver : {0U, 1U}) {
    World ranks = sparse_world("smaller");
    const std::vector<Exchange*> pointers = start_all_uneven(ranks);
    Loopback(pointers, 1, [&](std::uint64_t step, unsigned from, unsigned to, Bytes& bytes) {
      if (step == 1 && from == 1 - receiver && to == receiver) bytes[bytes.size() / 2] ^= 1U;
    }).run();
    for (const Exchange* exchange : pointers) {
      EXPECT_TRUE(exchange->done() && !exchange->lost());
      EXPECT_TRUE(exchange->error());
    }
  }
}

}  // namespace
}  // namespace gradwire::testing
