// The default finds the fastest way to send, finds it again after a change, and all ranks agree.
#include "mpi/collectives/way_choice.h"

#include <random>
#include <set>
#include <thread>

#include "averager_testing.h"
#include "mpi/control/stopwatch.h"

namespace gradwire::testing {
namespace {

using mpi::Algorithm;
using mpi::Way;

/// These are the nanoseconds for a byte in fragments, whole and coded.
using Times = std::array<double, 3>;
constexpr Times kSlowLink{8, 12, 2.8};
constexpr Times kMiddleLink{1.5, 1.9, 1.25};
constexpr Times kFastLink{0.7, 0.5, 1.1};

/// Its times are noisy, and one in 20 is an outlier. Each is known after the next call.
class Job {
 public:
  explicit Job(unsigned seed) : random_(seed) {}

  /// Returns the speed of so many calls over that of the best way.
  double run(const Times& times, int calls) {
    double total = 0;
    for (int call = 0; call < calls; ++call) {
      const Way way = choice_.next();
      const double time = times[static_cast<std::size_t>(way)];
      total += time;
      if (last_) choice_.learn(last_->first, last_->second);
      const double noise = std::uniform_real_distribution(1.0, 1.1)(random_);
      last_ = {way, 1e-9 * time * noise * (random_() % 20 == 0 ? 5 : 1)};
      if (!choice_.count_call(way)) last_.reset();
    }
    return calls * std::ranges::min(times) / total;
  }

 private:
  std::mt19937 random_;
  mpi::WayChoice choice_{{0, 1U << 20U, true, true}};
  std::optional<std::pair<Way, double>> last_;
};

TEST(WayChoice, FollowsAChangeOfTheLinkWithinTwentyCalls) {
  for (const Times& before : {kSlowLink, kMiddleLink, kFastLink, Times{50, 50, 40}}) {
    for (const Times& after : {kSlowLink, kFastLink}) {
      double mean = 0;
      for (unsigned seed = 0; seed < 50; ++seed) {
        Job job(seed);
        job.run(before, 5 + 7 * static_cast<int>(seed));
        job.run(after, 20);
        mean += job.run(after, 100) / 50;
      }
      EXPECT_GT(mean, 0.9) << before[0] << " to " << after[0];
    }
  }
}

TEST(WayChoice, SpendsLittleOnTrialsInALongJob) {
  for (const Times& times : {kSlowLink, kMiddleLink, kFastLink, Times{0.08, 0.07, 1}})
    EXPECT_GT(Job(1).run(times, 20000), 0.95) << times[0];
}

TEST(WayChoice, GoesByTheSlowestTransferUnlessARankHasMadePauses) {
  EXPECT_DOUBLE_EQ((mpi::Pace{.bytes_per_s = 1e9, .byte_s_after_vote = 8e-9}.byte_s()), 8e-9);
  EXPECT_DOUBLE_EQ((mpi::Pace{.bytes_per_s = 1e9, .byte_s_after_vote = 0}.byte_s()), 1e-9);
  mpi::Stopwatch watch(1);
  std::this_thread::sleep_for(std::chrono::milliseconds(300));
  watch.enter(/*is_awaited=*/true);
  EXPECT_LT(watch.pace().byte_s(), 0.3);
}

TEST(WayChoice, IsTheSameOnAllRanksWhateverEachOneSees) {
  if (world_size() == 1) GTEST_SKIP();
  const LabeledComm comm(std::to_string(world_rank()));
  mpi::GradientAverager averager(comm.get(), small_model());
  const Problem problem(DType::f32, 40000 * world_size(), {.order = SumOrder::rank}, 99);
  std::set<Algorithm> of_calls;
  std::set<Algorithm> of_steps;
  for (unsigned call = 0; call < 12; ++call) {
    Bytes buffer = problem.input;
    mpi::Request request = problem.start(buffer.data(), comm.get());
    while (call % world_size() == world_rank() && !request.test())
      std::this_thread::sleep_for(std::chrono::microseconds(200));
    request.wait();
    EXPECT_TRUE(buffer == problem.expected) << "call " << call;
    of_calls.insert(request.stats().algorithm);
    flat_step(averager, call);
    of_steps.insert(averager.stats().algorithm);
  }
  EXPECT_THAT(of_calls, ::testing::ElementsAre(Algorithm::direct, Algorithm::coded));
  EXPECT_EQ(of_steps, of_calls);
}

}  // namespace
}  // namespace gradwire::testing
