#include <string>

#include <gtest/gtest.h>

#include "device/planner.h"

namespace gradwire::device {
namespace {

/// A step sends 100 MB. `exposed` is the share of the link's time that computing does not hide.
struct PlannedJob {
  double link_bytes_per_s = 0;
  double size_fraction = 0.7;
  double exposed = 1;
};

constexpr double kPlannedCodingS = 1 / 400e9;

/// Returns each step's candidate.
std::string run_steps(DevicePlanner& planner, const PlannedJob& job, int steps) {
  constexpr double kBytes = 1e8;
  std::string candidates;
  for (int step = 0; step < steps; ++step) {
    const bool codes = planner.candidate() == 1;
    const double sent = codes ? kBytes * job.size_fraction : kBytes;
    const double link_s = sent / job.link_bytes_per_s;
    const double step_s = 0.1 + job.exposed * link_s + (codes ? kBytes * kPlannedCodingS : 0);
    planner.note_bytes(static_cast<std::uint64_t>(sent), static_cast<std::uint64_t>(kBytes));
    planner.end_step({.step_s = step_s, .exchange_s = link_s}, planner.numbers());
    candidates += codes ? '1' : '0';
  }
  return candidates;
}

std::string first_steps_of(const PlannedJob& job) {
  DevicePlanner planner({}, kPlannedCodingS);
  return run_steps(planner, job, 14);
}

TEST(DevicePlanner, CodesOnlyWhereThatShortensAStep) {
  EXPECT_EQ(first_steps_of({.link_bytes_per_s = 3e9}), "00000011111111");
  EXPECT_EQ(first_steps_of({.link_bytes_per_s = 3e9, .exposed = 0}), "00000011111100");
  EXPECT_EQ(first_steps_of({.link_bytes_per_s = 100e9, .size_fraction = 0.84}), "00000011111100");
  EXPECT_EQ(first_steps_of({.link_bytes_per_s = 450e9}), "00000000000000");
}

TEST(DevicePlanner, FollowsALinkThatHasChanged) {
  PlannerOptions options;
  options.every = 4;
  DevicePlanner planner(options, kPlannedCodingS);
  EXPECT_EQ(run_steps(planner, {.link_bytes_per_s = 3e9}, 14), "00000011111111");
  EXPECT_EQ(run_steps(planner, {.link_bytes_per_s = 450e9}, 10), "1100000000");
  EXPECT_EQ(planner.status().spec, "none");
}

TEST(DevicePlanner, ResumesWithItsChoice) {
  DevicePlanner first({}, kPlannedCodingS);
  EXPECT_TRUE(first.save().empty());
  run_steps(first, {.link_bytes_per_s = 3e9}, 12);
  DevicePlanner second({}, kPlannedCodingS);
  second.load(first.save());
  EXPECT_EQ(run_steps(second, {.link_bytes_per_s = 3e9}, 3), "111");
}

}  // namespace
}  // namespace gradwire::device
