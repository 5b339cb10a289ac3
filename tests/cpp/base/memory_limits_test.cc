#include "base/memory_limits.h"

#include <fstream>
#include <thread>
#include <unistd.h>

#include <gtest/gtest.h>
#include <sys/resource.h>
#include <sys/syscall.h>

#include "base/formatted.h"

namespace gradwire {
namespace {

class MemoryLimits : public ::testing::Test {
 protected:
  using Kind = MemoryLimit::Kind;
  /// Each pair is a limit's total and what is available of it.
  using Found = std::vector<std::pair<std::int64_t, std::int64_t>>;
  static constexpr std::int64_t kMiB = 1024 * 1024;

  static std::filesystem::path root() {
    return ::testing::TempDir() + "gradwire-limits-" + std::to_string(::getpid());
  }
  static void put(const std::string& name, const std::string& text) {
    std::filesystem::create_directories((root() / name).parent_path());
    std::ofstream(root() / name) << text;
  }
  static void put_process(int id, int parent, std::int64_t mebibytes, const std::string& title) {
    const std::string name = title.substr(0, title.find(':'));
    put(formatted("proc/{}/stat", id), formatted("{} ({}) S {} 0\n", id, name, parent));
    put(formatted("proc/{}/cmdline", id), title);
    put(formatted("proc/{}/statm", id), formatted("0 {}", mebibytes * kMiB / ::getpagesize()));
  }
  static Found read(Kind kind, int ranks = 1) {
    Found found;
    for (const MemoryLimit& limit : MemoryLimitReader(ranks, root()).read())
      if (limit.kind == kind) found.emplace_back(limit.total, limit.available);
    return found;
  }
  static void leave_slurm() {
    for (const std::string name : {"JOB_ID", "MEM_PER_NODE", "MEM_PER_CPU", "MEM_PER_GPU", "CONF"})
      ::unsetenv(("SLURM_" + name).c_str());
  }

  void SetUp() override {
    leave_slurm();
    put("proc/meminfo", "MemTotal:  1024000 kB\nHugePages_Total: 0\nMemAvailable:  512000 kB\n");
  }
  void TearDown() override {
    leave_slurm();
    std::filesystem::remove_all(root());
  }
};

TEST_F(MemoryLimits, NothingIsAvailableOnANodeThatCannotBeRead) {
  EXPECT_EQ(read(Kind::node), (Found{{1000 * kMiB, 500 * kMiB}}));
  put("proc/meminfo", "");
  EXPECT_EQ(read(Kind::node), (Found{{::sysconf(_SC_PHYS_PAGES) * ::getpagesize(), 0}}));
}

TEST_F(MemoryLimits, EveryAncestorOfVersion2CountsAndSharedMemoryIsNoCache) {
  put("proc/self/cgroup", "0::/job/step\n");
  put("sys/fs/cgroup/job/step/memory.max", "max\n");
  EXPECT_EQ(read(Kind::cgroup), Found{});
  put("sys/fs/cgroup/job/step/memory.high", "7000\n");
  put("sys/fs/cgroup/job/memory.max", "9000\n");
  put("sys/fs/cgroup/job/memory.current", "8000\n");
  put("sys/fs/cgroup/job/memory.stat", "file 900\nshmem 600\ninactive_file 200\nactive_file 100\n");
  EXPECT_EQ(read(Kind::cgroup), (Found{{7000, 7000}, {9000, 1300}}));
}

TEST_F(MemoryLimits, AContainerOfVersion1FindsTheLimitOfItsHiddenParent) {
  put("proc/self/cgroup", "4:memory:/ecs/task/container\n");
  put("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
  put("sys/fs/cgroup/memory/memory.usage_in_bytes", "5000\n");
  put("sys/fs/cgroup/memory/memory.stat",
      "inactive_file 1\nhierarchical_memory_limit 7000\ntotal_inactive_file 40\n");
  EXPECT_EQ(read(Kind::cgroup), (Found{{7000, 2040}}));
}

TEST_F(MemoryLimits, OnlyReclaimableSlabIsAvailableUnderVersion2) {
  put("proc/self/cgroup", "0::/job\n");
  put("sys/fs/cgroup/job/memory.max", "9000\n");
  put("sys/fs/cgroup/job/memory.current", "8000\n");
  put("sys/fs/cgroup/job/memory.stat",
      "inactive_file 200\nslab_reclaimable 4000\nslab_unreclaimable 500\nslab 4500\n");
  EXPECT_EQ(read(Kind::cgroup), (Found{{9000, 5200}}));
}

TEST_F(MemoryLimits, KernelMemoryOfVersion1IsAvailableBeyondWhatTheNodeCannotReclaim) {
  put("proc/self/cgroup", "4:memory:/job\n");
  put("proc/meminfo",
      "MemTotal: 1024000 kB\nSReclaimable: 50 kB\nSUnreclaim: 10 kB\nKernelStack: 1 kB\n"
      "PageTables: 2 kB\nSecPageTables: 3 kB\nVmallocUsed: 4 kB\nPercpu: 5 kB\n");
  put("sys/fs/cgroup/memory/job/memory.limit_in_bytes", "102400\n");
  put("sys/fs/cgroup/memory/job/memory.usage_in_bytes", "102000\n");
  for (const auto& [kernel, slab] : {std::pair(24, 0), {25, 0}, {26, 1}, {75, 50}, {76, 50}}) {
    put("sys/fs/cgroup/memory/job/memory.kmem.usage_in_bytes", std::to_string(kernel * 1024));
    EXPECT_EQ(read(Kind::cgroup), (Found{{102400, 400 + slab * 1024}})) << kernel;
  }
}

TEST_F(MemoryLimits, OnlyReclaimableSlabIsAvailableOnANumaNode) {
  put("sys/devices/system/node/has_memory", "0-1\n");
  put("sys/devices/system/node/node0/meminfo",
      "Node 0 MemTotal: 9 kB\nNode 0 SReclaimable: 4 kB\nNode 0 SUnreclaim: 2 kB\n");
  put("proc/self/status", "Mems_allowed_list:\t0\n");
  EXPECT_EQ(read(Kind::numa), (Found{{9 * 1024, 4 * 1024}}));
}

TEST_F(MemoryLimits, AGroupIsFoundBelowAnyMountOfAPartOfTheHierarchy) {
  put("proc/self/cgroup", "4:memory:/docker/abc/job\n");
  put("proc/self/mountinfo",
      "40 36 0:36 /docker/abc /cgroups/mem rw shared:1 - cgroup cgroup rw,memory\n"
      "41 36 0:36 /docker/other /other rw - cgroup cgroup rw,memory\n");
  put("cgroups/mem/job/memory.limit_in_bytes", "7000\n");
  EXPECT_EQ(read(Kind::cgroup), (Found{{7000, 7000}}));
}

TEST_F(MemoryLimits, SlurmStatesItsLimitPerNodeCpuOrGpuUnlessACgroupEnforcesIt) {
  for (const char* const none : {"0", "-5", "much", "99999999999999999999"}) {
    ::setenv("SLURM_MEM_PER_NODE", none, 1);
    EXPECT_EQ(read(Kind::slurm), Found{}) << none;
  }
  ::setenv("SLURM_GPUS_ON_NODE", "2", 1);
  ::setenv("SLURM_CPUS_ON_NODE", "8", 1);
  for (const auto& [unit, total] : {std::pair("GPU", 20), {"CPU", 80}, {"NODE", 10}}) {
    ::setenv(formatted("SLURM_MEM_PER_{}", unit).c_str(), "10", 1);
    EXPECT_EQ(read(Kind::slurm), (Found{{total * kMiB, total * kMiB}}));
  }
  put("proc/self/cgroup", "0::/\n");
  put("sys/fs/cgroup/memory.max", std::to_string(10 * kMiB));
  EXPECT_EQ(read(Kind::slurm), Found{});
}

TEST_F(MemoryLimits, ALimitThatEqualsTheNodesMemoryCountsAsUnderLxcfs) {
  put("proc/self/cgroup", "0::/job\n");
  put("sys/fs/cgroup/job/memory.max", std::to_string(1000 * kMiB));
  EXPECT_EQ(read(Kind::cgroup), (Found{{1000 * kMiB, 1000 * kMiB}}));
}

TEST_F(MemoryLimits, SlurmsConfigurationTellsWhetherItsLimitIsEnforced) {
  ::setenv("SLURM_MEM_PER_NODE", "100", 1);
  const auto is_enforced = [] { return MemoryLimitReader(1, root()).read().at(1).is_enforced; };
  EXPECT_EQ(is_enforced(), std::nullopt);
  put("etc/slurm/slurm.conf", "ClusterName=a\n# JobAcctGatherParams=OverMemoryKill\n");
  EXPECT_EQ(is_enforced(), false);
  put("etc/slurm/cgroup.conf", "ConstrainRAMSpace = yes\n");
  EXPECT_EQ(is_enforced(), true);
  ::setenv("SLURM_CONF", "/other/slurm.conf", 1);
  put("other/slurm.conf", "Include /other/more.conf\n");
  EXPECT_EQ(is_enforced(), std::nullopt);
  put("other/slurm.conf", "JobAcctGatherParams=UsePss,OverMemoryKill\n");
  EXPECT_EQ(is_enforced(), true);
}

TEST_F(MemoryLimits, SlurmCountsAllStepsOfTheJobAndNoOtherJob) {
  ::setenv("SLURM_JOB_ID", "7", 1);
  ::setenv("SLURM_MEM_PER_NODE", "100", 1);
  const int own = ::getpid();
  put_process(own, own + 2, 10, "python");
  put_process(own + 1, own, 1, "a) loader");
  EXPECT_EQ(read(Kind::slurm, 4), (Found{{100 * kMiB, 56 * kMiB}}));
  put_process(own + 2, 0, 0, "slurmstepd: [7.0]");
  put_process(own + 3, 0, 0, "slurmstepd: [7.batch]");
  put_process(own + 4, own + 3, 20, "bash");
  put_process(own + 5, 0, 0, "slurmstepd: [77.0]");
  put_process(own + 6, own + 5, 40, "python");
  EXPECT_EQ(read(Kind::slurm, 4), (Found{{100 * kMiB, 69 * kMiB}}));
}

TEST_F(MemoryLimits, NothingIsAvailableToAJobThatExceedsOneOfThem) {
  EXPECT_GT(available_memory(), 0U);
  ::setenv("SLURM_MEM_PER_NODE", "1", 1);
  EXPECT_EQ(available_memory(), 0U);
}

TEST_F(MemoryLimits, ACpusetOrAMemoryPolicyBindsToNumaNodes) {
  put("sys/devices/system/node/has_memory", "0-2,5\n");
  for (const int node : {0, 1, 2, 5}) {
    put(formatted("sys/devices/system/node/node{}/meminfo", node),
        formatted(
            "Node {0} MemTotal: 9 kB\nNode {0} MemFree: {0} kB\nNode {0} Active(file): 1 kB\n",
            node));
  }
  put("proc/self/status", "Name:\tpython\nMems_allowed_list:\t0-7\n");
  EXPECT_EQ(read(Kind::numa), Found{});
  put("proc/self/status", "Name:\tpython\nMems_allowed_list:\t0,2-5\n");
  EXPECT_EQ(read(Kind::numa), (Found{{27 * 1024, 10 * 1024}}));
  std::thread([] {
    const std::uint64_t first_node = 1;
    // NOLINTNEXTLINE(*-vararg): glibc has no wrapper.
    if (::syscall(SYS_set_mempolicy, 2, &first_node, 64UL) != 0) GTEST_SKIP() << "cannot bind";
    EXPECT_EQ(read(Kind::numa), (Found{{9 * 1024, 1024}}));
  }).join();
}

TEST_F(MemoryLimits, TheAddressSpaceCountsWhatIsMapped) {
  constexpr std::int64_t kTotal = 1024 * kMiB * kMiB;
  put("proc/self/statm", "9 1 1 1 0 4 0\n");
  for (const auto& [resource, pages] : {std::pair(RLIMIT_AS, 9), {RLIMIT_DATA, 4}}) {
    rlimit before{};
    ::getrlimit(resource, &before);
    rlimit lower{.rlim_cur = kTotal, .rlim_max = before.rlim_max};
    ::setrlimit(resource, &lower);
    ::getrlimit(resource, &lower);
    if (lower.rlim_cur != kTotal) GTEST_SKIP() << "cannot set the limit";
    EXPECT_EQ(read(Kind::address_space), (Found{{kTotal, kTotal - pages * ::getpagesize()}}));
    ::setrlimit(resource, &before);
  }
}

}  // namespace
}  // namespace gradwire
