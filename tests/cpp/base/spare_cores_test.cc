#include "base/threads/spare_cores.h"

#include <gtest/gtest.h>

#include "support/fake_root.h"

namespace gradwire {
namespace {

/// The process may use 8 of the machine's 16 cores, and the others are idle.
class SimulatedLoad {
 public:
  explicit SimulatedLoad(std::optional<double> quota = {}) {
    for (unsigned core = 0; core < 16; ++core) usage_.idle_s[core] = 1;
    usage_.cores = {0, 1, 2, 3, 4, 5, 6, 7};
    usage_.quota = quota;
    spare_ = SpareCores(usage_);
  }

  /// Lets a second pass in which these numbers of cores are busy.
  double spare_after(double own, double others) {
    usage_.time += std::chrono::seconds(1);
    for (auto& [core, idle] : usage_.idle_s) idle += core < 8 ? 1 - (own + others) / 8 : 1;
    usage_.own_s += own;
    usage_.cgroup_s += own + others;
    return spare_.update(usage_);
  }

 private:
  CpuUsage usage_;
  SpareCores spare_;
};

TEST(SpareCores, AreThoseOfTheMaskThatOthersDoNotUse) {
  EXPECT_EQ(SimulatedLoad().spare_after(0, 3), 5);
  EXPECT_EQ(SimulatedLoad().spare_after(5, 3), 5);
  EXPECT_EQ(SimulatedLoad().spare_after(0, 8), 0);
  EXPECT_EQ(SimulatedLoad().spare_after(0, 0), 7);
}

TEST(SpareCores, LeaveOthersTheirPartOfAQuotaAndAMargin) {
  EXPECT_DOUBLE_EQ(SimulatedLoad(5).spare_after(0, 2), 2.5);
  EXPECT_DOUBLE_EQ(SimulatedLoad(5).spare_after(2, 3), 1.5);
  EXPECT_EQ(SimulatedLoad(5).spare_after(0, 5), 0);
  EXPECT_EQ(SimulatedLoad(0.5).spare_after(0, 0), 0);
}

TEST(SpareCores, FallAtOnceAndRiseSlowly) {
  SimulatedLoad load;
  EXPECT_EQ(load.spare_after(0, 4), 4);
  EXPECT_EQ(load.spare_after(0, 8), 0);
  EXPECT_EQ(load.spare_after(0, 4), 1);
  EXPECT_EQ(load.spare_after(1, 4), 1.75);
}

TEST(CpuUsage, IsReadForEachCoreAndForTheCgroupWithTheQuota) {
  const testing::FakeRoot root;
  root.write("proc/stat", "cpu  2 2 2 900 9 9\ncpu0 0 0 0 0 0 0\ncpu12 1 0 3 400 50 6\nintr 7\n");
  root.write("proc/self/cgroup", "0::/pod/job\n");
  root.write("sys/fs/cgroup/pod/cpu.max", "400000 100000\n");
  root.write("sys/fs/cgroup/pod/cpu.stat", "usage_usec 2500000\nuser_usec 1\n");
  const CpuUsage usage = read_cpu_usage(0, root.path());
  EXPECT_EQ(usage.idle_s, (std::map<unsigned, double>{{12, 4.5}}));
  EXPECT_EQ(usage.quota, 4);
  EXPECT_EQ(usage.cgroup_s, 2.5);

  root.write("proc/self/cgroup", "4:cpu,cpuacct:/\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "200000\n");
  root.write("sys/fs/cgroup/cpu/cpu.stat", "nr_periods 7\n");
  root.write("sys/fs/cgroup/cpu/cpuacct.usage", "1500000000\n");
  EXPECT_EQ(read_cpu_usage(0, root.path()).cgroup_s, 1.5);

  root.write("proc/self/cgroup", "4:cpu:/job\n3:cpuacct:/job\n");
  root.write("sys/fs/cgroup/cpu/job/cpu.cfs_period_us", "100000\n");
  root.write("sys/fs/cgroup/cpu/job/cpu.cfs_quota_us", "100000\n");
  root.write("sys/fs/cgroup/cpuacct/job/cpuacct.usage", "500000000\n");
  EXPECT_EQ(read_cpu_usage(0, root.path()).cgroup_s, 0.5);
}

TEST(CpuUsage, NicedWorkCountsAsIdleUnlessTheJobIsNiced) {
  const testing::FakeRoot root;
  root.write("proc/stat", "cpu\ncpu0 700 200 0 100 0\n");
  for (const int nice : {-5, 0, 1}) {
    root.write("proc/self/stat",
               "9 (a) b) R 1 9 9 0 -1 4 5 6 7 8 9 9 9 9 20 " + std::to_string(nice) + " 4 0\n");
    EXPECT_EQ(read_cpu_usage(0, root.path()).idle_s.at(0), nice > 0 ? 1 : 3);
  }
}

}  // namespace
}  // namespace gradwire
