#include "base/threads/cores.h"

#include <sched.h>
#include <thread>

#include <gtest/gtest.h>

#include "base/threads/cpu_limits.h"
#include "support/fake_root.h"

namespace gradwire {
namespace {

TEST(UsableCores, FollowsTheCpuMask) {
  int cores = 0;
  std::thread([&] {
    cpu_set_t one{};
    CPU_SET(::sched_getcpu(), &one);
    ::sched_setaffinity(0, sizeof one, &one);
    cores = usable_cores();
  }).join();
  EXPECT_EQ(cores, 1);
}

TEST(UsableCores, RanksDivideASharedMaskAndTheQuotaButNotTheirOwnMasks) {
  EXPECT_EQ(share_of_cores({.own_mask = 16, .parent_mask = 16, .quota = {}}, 4), 4);
  EXPECT_EQ(share_of_cores({.own_mask = 12, .parent_mask = 96, .quota = {}}, 8), 12);
  EXPECT_EQ(share_of_cores({.own_mask = 48, .parent_mask = 96, .quota = {}}, 8), 12);
  EXPECT_EQ(share_of_cores({.own_mask = 96, .parent_mask = 96, .quota = 20.5}, 4), 5);
  EXPECT_EQ(share_of_cores({.own_mask = 2, .parent_mask = 2, .quota = 0.5}, 4), 1);
}

TEST(UsableCores, TheLauncherIsFoundBehindWrappersAndNothingAboveItCounts) {
  const testing::FakeRoot root;
  root.write("proc/1/stat", "1 (init) S 0 1");
  root.write("proc/10/stat", "10 (launcher) S 1 1");
  root.write("proc/20/stat", "20 (run (1) 2.sh) S 10 1");
  root.write("proc/21/stat", "21 (sh) S 10 1");
  root.write("proc/22/stat", "22 (python) R 10 1");
  root.write("proc/30/stat", "30 (python) R 20 1");
  root.write("proc/31/stat", "31 (tee) S 20 1");
  root.write("proc/32/stat", "");
  EXPECT_EQ(ancestors_to_launcher(30, 3, root.path()), (std::vector{20, 10}));
  EXPECT_EQ(ancestors_to_launcher(22, 3, root.path()), std::vector{10});
  EXPECT_TRUE(ancestors_to_launcher(30, 3, root.path() / "missing").empty());
}

TEST(CpuQuota, IsTheSmallestAlongTheCgroupPath) {
  const testing::FakeRoot root;
  EXPECT_EQ(cpu_quota(root.path()), std::nullopt);
  root.write("proc/self/cgroup", "0::/jobs/7/step\n");
  root.write("sys/fs/cgroup/jobs/7/step/cpu.max", "max 100000\n");
  EXPECT_EQ(cpu_quota(root.path()), std::nullopt);
  root.write("sys/fs/cgroup/jobs/7/cpu.max", "800000 100000\n");
  root.write("sys/fs/cgroup/jobs/cpu.max", "125000 50000\n");
  EXPECT_EQ(cpu_quota(root.path()).value_or(CpuQuota{}).cores, 2.5);
}

TEST(CpuQuota, ReadsVersion1AtTheMountPointOfAContainer) {
  const testing::FakeRoot root;
  root.write("proc/self/cgroup", "5:cpuset:/other\n4:cpu,cpuacct:/docker/abc\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1\n");
  EXPECT_EQ(cpu_quota(root.path()), std::nullopt);
  root.write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "400000\n");
  EXPECT_EQ(cpu_quota(root.path()).value_or(CpuQuota{}).cores, 4.0);
}

}  // namespace
}  // namespace gradwire
