#include <fstream>
#include <unistd.h>

#include <gmock/gmock.h>
#include <sys/mman.h>
#include <sys/wait.h>

#include "support/error_testing.h"
#include "support/history_testing.h"

namespace gradwire::nccl::history {
namespace {

class NcclHistoryBudget : public ::testing::Test {
 protected:
  static std::filesystem::path folder() {
    return ::testing::TempDir() + "gradwire-budget-" + std::to_string(::getpid());
  }
  static void put(const std::string& name, const std::string& text) {
    std::filesystem::create_directories((folder() / name).parent_path());
    std::ofstream(folder() / name) << text;
  }
  void SetUp() override { std::filesystem::create_directories(folder()); }
  void TearDown() override {
    std::filesystem::remove_all(folder());
    ::unsetenv("GRADWIRE_NCCL_HISTORY");
  }
};

TEST_F(NcclHistoryBudget, RanksShareItAndADeadRankHoldsNothing) {
  Settings settings = testing::history_settings(1000);
  settings.shared_path = folder() / "node";
  Budget first(settings);
  Budget second(settings);
  Budget third(settings);
  EXPECT_TRUE(third.reserve(300) && first.reserve(600));
  EXPECT_FALSE(second.reserve(101));
  first.reserve(-100);
  const pid_t child = ::fork();
  if (child == 0) {
    Budget dying(settings);
    ::_exit(dying.reserve(200) && !dying.reserve(1) ? 0 : 1);
  }
  int status = -1;
  ::waitpid(child, &status, 0);
  EXPECT_EQ(status, 0);
  EXPECT_TRUE(second.reserve(200));
}

TEST_F(NcclHistoryBudget, IsDividedEvenlyIfTheRanksCannotShareAFile) {
  Settings settings = testing::history_settings(1000);
  settings.shared_path = folder() / "missing/node";
  settings.ranks_on_node = 4;
  Budget budget(settings);
  EXPECT_TRUE(budget.reserve(250));
  EXPECT_FALSE(budget.reserve(1));
}

TEST_F(NcclHistoryBudget, IsAQuarterOfTheFreeMemoryAndFollowsItDown) {
  FreeMemory memory{.available = 8000, .total = 8000};
  Budget budget({.read_free_memory = [&] { return memory; }});
  EXPECT_FALSE(budget.reserve(2001));
  EXPECT_TRUE(budget.reserve(2000));
  for (const auto& [available, excess] : {std::pair(5000, 0.0), std::pair(2000, 0.5)}) {
    memory.available = available;
    EXPECT_EQ(budget.excess_share(), excess);
  }
}

TEST_F(NcclHistoryBudget, AStatedOneStillLeavesAnEighthOfTheNodeFree) {
  const FreeMemory memory{.available = 5000, .total = 8000};
  Budget budget({.budget_bytes = 99999, .read_free_memory = [&] { return memory; }});
  EXPECT_FALSE(budget.reserve(4001));
  EXPECT_TRUE(budget.reserve(4000));
}

TEST_F(NcclHistoryBudget, FreedPagesGoBackToTheSystem) {
  Budget budget(testing::history_settings());
  Memory memory = budget.allocate();
  const auto is_resident = [address = memory.get()] {
    unsigned char state = 0;
    return ::mincore(address, 1, &state) == 0 && state % 2 == 1;
  };
  *memory = 1;
  EXPECT_TRUE(is_resident());
  memory.reset();
  EXPECT_FALSE(is_resident());
}

TEST_F(NcclHistoryBudget, FreeMemoryIsTheLeastOfTheNodeAndItsCgroups) {
  EXPECT_EQ(free_memory(folder()).available, 0);
  put("proc/meminfo",
      "MemTotal:  1000 kB\nMemFree:  1 kB\nMemAvailable:  500 kB\nHugePages_Total: 0\n");
  put("proc/self/cgroup", "0::/job/step\n");
  put("sys/fs/cgroup/job/step/memory.max", "max\n");
  EXPECT_EQ(free_memory(folder()).available, 512000);
  put("sys/fs/cgroup/job/memory.max", "9000\n");
  put("sys/fs/cgroup/job/memory.current", "8000\n");
  put("sys/fs/cgroup/job/memory.stat", "file 900\nshmem 600\ninactive_file 200\nactive_file 100\n");
  EXPECT_EQ(free_memory(folder()).available, 1300);
  EXPECT_EQ(free_memory(folder()).total, 9000);
  put("proc/self/cgroup", "4:memory:/docker/abc\n");
  put("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n");
  put("sys/fs/cgroup/memory/memory.usage_in_bytes", "5000\n");
  put("sys/fs/cgroup/memory/memory.stat", "inactive_file 1\ntotal_inactive_file 40\n");
  EXPECT_EQ(free_memory(folder()).available, 2040);
}

TEST_F(NcclHistoryBudget, AShortageReportsTheLargestDemandEvenIfItHasFallenSince) {
  peaks().sufficient_bytes = 0;
  Budget budget({});
  budget.add_demand(900, false);
  EXPECT_EQ(peaks().sufficient_bytes, 0);
  budget.add_demand(-600, true);
  EXPECT_EQ(peaks().sufficient_bytes, 900);
  budget.add_demand(700, false);
  EXPECT_EQ(peaks().sufficient_bytes.exchange(0), 1000);
}

TEST_F(NcclHistoryBudget, TheVariableTakesSizesWithUnits) {
  const auto read = [](const char* text) {
    ::setenv("GRADWIRE_NCCL_HISTORY", text, 1);
    return history::read_settings(1).budget_bytes;
  };
  EXPECT_EQ(read("auto"), std::nullopt);
  EXPECT_EQ(read("OFF"), 0);
  EXPECT_EQ(read("0"), 0);
  EXPECT_EQ(read("1.5 GB"), 1'500'000'000);
  EXPECT_EQ(read("3m"), 3'000'000);
  EXPECT_EQ(read("2Gi"), 2LL * 1024 * 1024 * 1024);
  for (const char* const bad : {"1", "GB", "-1GB", "nanGB", "1e30GB", "4Gbit"}) {
    EXPECT_THAT(testing::refusal(ErrorKind::invalid_argument, [&] { read(bad); }),
                ::testing::HasSubstr("GRADWIRE_NCCL_HISTORY"));
  }
}

}  // namespace
}  // namespace gradwire::nccl::history
