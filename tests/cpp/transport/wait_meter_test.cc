#include "transport/link/wait_meter.h"

#include <cmath>
#include <vector>

#include <gtest/gtest.h>

namespace gradwire::transport {
namespace {

/// In each round the process sends `bytes`, spread over its connections, and samples each once.
struct SimulatedRound {
  std::size_t bytes = 400'000;
  double seconds = 1e-3;
  double work_s = 0;
  TcpState socket{.is_application_limited = true};
};

class SimulatedProcess {
 public:
  explicit SimulatedProcess(std::size_t connections = 1) : marks_(connections) {}

  /// Returns the measured wait in seconds per GB.
  double run(const SimulatedRound& round, int rounds = 300) {
    const auto count = static_cast<double>(marks_.size());
    for (int i = 0; i < rounds; ++i) {
      acknowledged_bytes_ += round.bytes / marks_.size();
      for (WaitMeter::Mark& mark : marks_) {
        time_s_ += round.seconds / count;
        meter_.add_work(std::chrono::nanoseconds(std::llround(1e9 * round.work_s / count)));
        LinkSample sample{.time_s = time_s_};
        add_socket(sample, round.socket);
        sample.written_bytes = acknowledged_bytes_ + sample.unacknowledged_bytes;
        meter_.record(sample, mark);
      }
    }
    return 1e9 * meter_.seconds_per_byte();
  }

  double slow_link_wait() const { return 1e9 * meter_.slow_link_seconds_per_byte(); }

 private:
  WaitMeter meter_;
  std::vector<WaitMeter::Mark> marks_;
  double time_s_ = 0;
  std::uint64_t acknowledged_bytes_ = 0;
};

constexpr TcpState kBackedUp{.unsent_bytes = 500'000, .unacknowledged_bytes = 500'000};

// A round of 1 ms and 400 kB that is spent waiting amounts to 2.5 s/GB.
TEST(WaitMeter, MeasuresAndFollowsTheLinkAlikeWithAnyNumberOfConnections) {
  for (const std::size_t connections : {1, 2, 8, 32}) {
    SimulatedProcess process(connections);
    EXPECT_NEAR(process.run({.work_s = 3e-4, .socket = kBackedUp}), 2.5, 0.1) << connections;
    EXPECT_LT(process.run({}, 100), 0.1) << connections;
    EXPECT_GT(process.run({.socket = kBackedUp}, 10), 0.5) << connections;
  }
}

TEST(WaitMeter, SeesBurstsThatEndBetweenSamplesButNotABusyReceiver) {
  const TcpState delayed{.round_trip_s = 6e-4, .is_application_limited = true};
  EXPECT_NEAR(SimulatedProcess().run({.work_s = 2e-4, .socket = delayed}), 1.0, 0.01);
  EXPECT_LT(SimulatedProcess().run({.work_s = 7e-4, .socket = delayed}), 0.01);
}

TEST(WaitMeter, SeesALinkWithoutAQueueByItsDeliveryRate) {
  EXPECT_NEAR(SimulatedProcess().run({.seconds = 1, .socket = {.bytes_per_s = 5e8}}), 2.0, 0.01);
}

TEST(WaitMeter, CountsTheLatencyOfALongPathOnly) {
  const auto wait_with = [](double round_trip_s) {
    SimulatedRound round;
    round.socket.min_round_trip_s = round.socket.round_trip_s = round_trip_s;
    return SimulatedProcess().run(round);
  };
  EXPECT_LT(wait_with(3e-4), 0.01);
  EXPECT_NEAR(wait_with(0.04), 2.5, 0.01);
}

TEST(WaitMeter, IsNotMisledByComputationOrALateRank) {
  SimulatedProcess process;
  process.run({});
  EXPECT_LT(process.run({.seconds = 10}, 1), 0.01);
  EXPECT_LT(process.run({.seconds = 10, .socket = kBackedUp}, 1), 0.2);
}

// At 100 Mbit/s a round takes 32 ms, which amounts to 80 s/GB.
TEST(WaitMeter, CountsLongWaitsOnlyIfTheDeliveryRateExplainsThem) {
  for (const std::size_t connections : {1, 4}) {
    SimulatedProcess process(connections);
    TcpState socket = kBackedUp;
    socket.bytes_per_s = 12.5e6 / static_cast<double>(connections);
    process.run({.seconds = 0.032, .socket = socket});
    EXPECT_NEAR(process.slow_link_wait(), 80, 1);
    process.run({.seconds = 10, .socket = socket}, 1);
    EXPECT_LT(process.slow_link_wait(), 90);
    process.run({});
    process.run({.seconds = 10, .socket = socket}, 1);
    EXPECT_EQ(process.slow_link_wait(), 0);
  }
}

TEST(WaitMeter, CountsAllTimeWithoutWorkIfTheKernelReportsNothing) {
  EXPECT_NEAR(SimulatedProcess().run({.work_s = 2e-4, .socket = {}}), 2.0, 0.01);
}

}  // namespace
}  // namespace gradwire::transport
