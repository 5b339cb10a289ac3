// A C++ loop with "lgc" gets a trained network without doing anything for it.
#include "methods/lgc/access.h"
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

/// Each has its network from step 3 on.
constexpr const char* kLearningSpecs[] = {
    "lgc(learn=3)",
    "lgc(learn=3,mode=server)",
    "lgc(keep=0.001,start=1,learn=2,decoder=nonlinear,defaults=auto)",
    "lgc(keep=0.001,start=2,learn=1,decoder=nonlinear,mode=server,defaults=auto)",
    "lgc(keep=0.001,start=2,learn=1,decoder=nonlinear,project=true,defaults=auto)",
    "lgc(keep=0.001,start=2,learn=1,decoder=nonlinear,project=true,mode=server,defaults=auto)",
};

void run_learning_until(testing::World& ranks, std::uint64_t end) {
  for (std::uint64_t step = ranks.states[0]->step(); step < end; ++step) ranks.step(10 * step);
}

void expect_network_on_all(const testing::World& ranks, const Bytes& network) {
  for (const auto& state : ranks.states) EXPECT_TRUE(std::ranges::equal(state->network(), network));
}

TEST(LgcLearning, TheFirstStepAfterLearningUsesTheNetworkOfRankZero) {
  for (const char* spec : kLearningSpecs) {
    for (const unsigned world : {1U, 3U}) {
      SCOPED_TRACE(spec);
      testing::World ranks(spec, world);
      testing::World given(spec, world);
      const Bytes untrained = lgc::trained_network(*ranks.states[0]);
      run_learning_until(ranks, 3);
      expect_network_on_all(ranks, {});
      const Bytes trained = lgc::trained_network(*ranks.states[0]);
      EXPECT_NE(trained, untrained);
      for (unsigned r = 0; r < world; ++r) {
        given.states[r]->load(ranks.states[r]->save());
        given.states[r]->set_network(trained);
      }
      for (const std::uint64_t end : {4U, 5U}) {
        run_learning_until(ranks, end);
        run_learning_until(given, end);
        expect_network_on_all(ranks, trained);
        EXPECT_EQ(ranks.data, given.data);
        EXPECT_EQ(ranks.states[0]->save(), given.states[0]->save());
      }
    }
  }
}

TEST(LgcLearning, ResumesAfterAnyStepWithTheSameBits) {
  for (const char* spec :
       {kLearningSpecs[0], kLearningSpecs[3], kLearningSpecs[4], kLearningSpecs[5]}) {
    testing::World whole(spec, 2);
    for (std::uint64_t step = 0; step < 5; ++step) {
      testing::World resumed(spec, 2);
      for (unsigned r = 0; r < 2; ++r) {
        const LossyState& state = *whole.states[r];
        EXPECT_LE(state.save().size(), state.saved_bound(testing::kTensors));
        resumed.states[r]->load(state.save());
      }
      run_learning_until(whole, step + 1);
      run_learning_until(resumed, step + 1);
      EXPECT_EQ(resumed.data, whole.data) << spec << ", step " << step;
      EXPECT_EQ(resumed.states[0]->save(), whole.states[0]->save()) << spec << ", step " << step;
    }
  }
}

TEST(LgcLearning, TrainingMovesToRankZeroOfAnotherWorldSize) {
  testing::World before(kLearningSpecs[0], 2);
  run_learning_until(before, 2);
  const std::vector<Bytes> saved{before.states[0]->save(), before.states[1]->save()};
  const Bytes training = lgc::save_training(*before.states[0]);
  ASSERT_FALSE(training.empty());
  for (const unsigned world : {1U, 3U}) {
    testing::World after(kLearningSpecs[0], world);
    for (unsigned r = 0; r < world; ++r) {
      after.states[r]->load(LossyState::merge(saved, r, world));
      EXPECT_EQ(lgc::save_training(*after.states[r]), r == 0 ? training : Bytes());
    }
    run_learning_until(after, 3);
    const Bytes trained = lgc::trained_network(*after.states[0]);
    run_learning_until(after, 5);
    expect_network_on_all(after, trained);
  }
}

TEST(LgcLearning, AStepThatIsNotAppliedNeitherTrainsNorKeepsTheNetwork) {
  for (const int failing_rank : {-1, 0, 1}) {
    testing::World ranks(kLearningSpecs[0], 2);
    for (const std::uint64_t step : {2U, 3U}) {
      run_learning_until(ranks, step);
      const Bytes training = lgc::save_training(*ranks.states[0]);
      if (failing_rank >= 0) ranks.data.at(static_cast<unsigned>(failing_rank))[0] = std::nanf("");
      ranks.exchange_all({});
      for (unsigned r = 0; r < 2; ++r) {
        EXPECT_EQ(ranks.exchanges[r]->error().has_value(), failing_rank >= 0);
        ranks.states[r]->end_step(false);
        ranks.buckets[r].reset();
      }
      EXPECT_EQ(lgc::save_training(*ranks.states[0]), training);
      expect_network_on_all(ranks, {});
    }
    const Bytes trained = lgc::trained_network(*ranks.states[0]);
    run_learning_until(ranks, 4);
    expect_network_on_all(ranks, trained);
  }
}

TEST(LgcLearning, AProgramKeepsTheNetworkThatItHasSet) {
  testing::World ranks(kLearningSpecs[0], 2);
  std::size_t samples = 0;
  for (std::uint64_t step = 0; step < 6; ++step) {
    ranks.step(step);
    samples += testing::samples_of(*ranks.states[0]).size();
    for (const auto& state : ranks.states)
      if (lgc::wants_network(*state)) state->set_network(testing::identity_network());
  }
  EXPECT_EQ(samples, 3U);
  expect_network_on_all(ranks, testing::identity_network());
}

}  // namespace
}  // namespace gradwire
