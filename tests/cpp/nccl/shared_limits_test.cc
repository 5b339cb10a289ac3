#include "nccl/history/shared_limits.h"

#include <csignal>
#include <unistd.h>

#include <gtest/gtest.h>
#include <sys/wait.h>

namespace gradwire::nccl::history {
namespace {

class NcclSharedLimits : public ::testing::Test {
 protected:
  using Kind = MemoryLimit::Kind;
  static constexpr std::int64_t kPage = 4096;

  static MemoryLimit limit(Kind kind, std::int64_t total, std::int64_t available,
                           const std::string& scope = "") {
    return {.kind = kind, .total = total * kPage, .available = available * kPage, .scope = scope};
  }
  static std::filesystem::path folder() {
    return ::testing::TempDir() + "gradwire-shared-" + std::to_string(::getpid());
  }
  static MemoryLimit cgroup(const std::string& name, std::int64_t total, std::int64_t available) {
    MemoryLimit made = limit(Kind::cgroup, total, available);
    std::filesystem::create_directories(made.folder = folder() / name);
    return made;
  }
  static Settings under(const std::vector<MemoryLimit>& limits,
                        std::optional<std::int64_t> budget_bytes = std::nullopt) {
    return {.budget_bytes = budget_bytes, .node = folder(), .read_limits = [=] { return limits; }};
  }
  /// Returns how many more pages a new rank gets.
  static std::int64_t pages_for(const Settings& settings) {
    SharedLimits rank(settings);
    while (rank.reserve(kPage)) {
    }
    return rank.held_bytes() / kPage;
  }

  /// Starts a process that needs and holds the pages, and has forked a data loader.
  pid_t start_rank(const Settings& settings, std::int64_t pages) {
    const pid_t child = ranks_.emplace_back(::fork());
    if (child == 0) {
      ::setpgid(0, 0);
      SharedLimits rank(settings);
      rank.set_demand(pages * kPage);
      if (!rank.reserve(pages * kPage)) ::_exit(1);
      if (::fork() != 0) std::ignore = ::raise(SIGSTOP);
      ::sleep(600);
      ::_exit(0);
    }
    int status = 0;
    EXPECT_TRUE(::waitpid(child, &status, WUNTRACED) == child && WIFSTOPPED(status));
    return child;
  }

  void TearDown() override {
    for (const pid_t rank : ranks_)
      if (rank > 0 && ::kill(-rank, SIGKILL) == 0) ::waitpid(rank, nullptr, 0);
    std::filesystem::remove_all(folder());
  }

 private:
  std::vector<pid_t> ranks_;
};

TEST_F(NcclSharedLimits, AStatedBudgetYieldsOnlyToALimitThatIsKnownToBeEnforced) {
  const auto pages = [](std::optional<bool> is_enforced, std::optional<std::int64_t> budget) {
    MemoryLimit slurm = limit(Kind::slurm, 800, 0);
    slurm.is_enforced = is_enforced;
    return pages_for(under({limit(Kind::node, 4000, 4000), slurm}, budget));
  };
  EXPECT_EQ(pages(true, 50 * kPage), 0);
  EXPECT_EQ(pages(std::nullopt, 50 * kPage), 50);
  EXPECT_EQ(pages(std::nullopt, std::nullopt), 0);
  EXPECT_EQ(pages(false, std::nullopt), 1000);
}

TEST_F(NcclSharedLimits, RanksShareAStatedBudgetAndAKilledOneLeavesNothing) {
  const Settings settings = under({cgroup("job", 8000, 8000)}, 100 * kPage);
  start_rank(settings, 30);
  const pid_t dying = start_rank(settings, 50);
  EXPECT_EQ(pages_for(settings), 20);
  EXPECT_EQ(SharedLimits(settings).set_demand(kPage), 81 * kPage);
  EXPECT_EQ(SharedLimits(settings).state().held.processes, 3);
  ASSERT_GT(dying, 0);
  ::kill(dying, SIGKILL);
  ::waitpid(dying, nullptr, 0);
  EXPECT_EQ(pages_for(settings), 70);
  EXPECT_TRUE(std::filesystem::is_empty(folder() / "job"));
}

TEST_F(NcclSharedLimits, AJobWithItsOwnLimitIsNotStarvedByALargerOne) {
  start_rank(under({limit(Kind::node, 8000, 8000)}), 2000);
  const MemoryLimit node = limit(Kind::node, 8000, 6000);
  EXPECT_EQ(pages_for(under({node})), 0);
  EXPECT_EQ(pages_for(under({node}, 70 * kPage)), 70);
  for (const MemoryLimit& own : {cgroup("job", 400, 400), limit(Kind::slurm, 400, 400, "1")}) {
    EXPECT_EQ(pages_for(under({node, own})), 100);
    EXPECT_EQ(SharedLimits(under({node, own})).set_demand(kPage), kPage);
    EXPECT_EQ(SharedLimits(under({node, own})).state().limit.kind, own.kind);
  }
}

TEST_F(NcclSharedLimits, EachLimitIsSharedOnlyByTheRanksUnderIt) {
  const MemoryLimit addresses = limit(Kind::address_space, 800, 800, "own");
  start_rank(under({cgroup("a", 400, 400), limit(Kind::numa, 400, 400, "0"), addresses}), 60);
  EXPECT_EQ(pages_for(under({cgroup("a", 400, 340)})), 40);
  EXPECT_EQ(pages_for(under({cgroup("b", 400, 400)})), 100);
  EXPECT_EQ(pages_for(under({limit(Kind::numa, 400, 340, "0")})), 40);
  EXPECT_EQ(pages_for(under({limit(Kind::numa, 400, 400, "1")})), 100);
  EXPECT_EQ(pages_for(under({addresses})), 100);
}

TEST_F(NcclSharedLimits, ARankWhoseLocksWereDroppedIsCountedAgain) {
  const Settings settings = under({cgroup("job", 8000, 8000)}, 100 * kPage);
  SharedLimits rank(settings);
  ASSERT_TRUE(rank.reserve(10 * kPage));
  ASSERT_TRUE(std::filesystem::is_empty(folder() / "job"));  // This opens and closes the folder.
  start_rank(settings, 30);
  rank.measure();
  const pid_t child = ::fork();
  if (child == 0) ::_exit(static_cast<int>(pages_for(settings)));
  int status = 0;
  ::waitpid(child, &status, 0);
  EXPECT_EQ(WEXITSTATUS(status), 60);
}

TEST_F(NcclSharedLimits, RanksThatCannotFindEachOtherDivideEvenly) {
  Settings settings = under({cgroup("job", 8000, 8000)}, 100 * kPage);
  settings.ranks_on_node = 4;
  std::filesystem::remove_all(folder());
  EXPECT_EQ(pages_for(settings), 25);
}

TEST_F(NcclSharedLimits, TheBudgetIsAQuarterOfTheFreeMemoryAndFollowsItDown) {
  MemoryLimit node{.total = 8000, .available = 8000};
  SharedLimits rank({.read_limits = [&] { return std::vector{node}; }});
  EXPECT_FALSE(rank.reserve(2001));
  EXPECT_TRUE(rank.reserve(2000));
  for (const auto& [available, excess] : {std::pair(5000, 0.0), std::pair(2000, 0.5)}) {
    node.available = available;
    rank.measure();
    EXPECT_EQ(rank.excess_share(), excess);
  }
}

TEST_F(NcclSharedLimits, ReclaimableMemoryIsNotCountedAsFreeTwice) {
  for (const auto& [kind, budget] : {std::pair(Kind::cgroup, 100), {Kind::slurm, 110}}) {
    SharedLimits rank(under({limit(kind, 800, 400)}));
    ASSERT_TRUE(rank.reserve(40 * kPage));
    rank.set_reclaimable(40 * kPage);
    rank.measure();
    EXPECT_EQ(rank.state().budget_bytes, budget * kPage);
  }
}

TEST_F(NcclSharedLimits, OnlyALimitThatMakesTheKernelReclaimCountsAsNear) {
  const auto is_near = [](Kind kind, std::int64_t total_gb, std::int64_t available_gb) {
    return SharedLimits(under({limit(kind, total_gb * 250'000, available_gb * 250'000)}))
        .is_near_limit();
  };
  EXPECT_TRUE(is_near(Kind::cgroup, 8, 6));
  EXPECT_FALSE(is_near(Kind::node, 8, 6));
  EXPECT_TRUE(is_near(Kind::node, 8, 3));
  EXPECT_TRUE(is_near(Kind::node, 1000, 50));
  EXPECT_FALSE(is_near(Kind::slurm, 8, 3));
}

TEST_F(NcclSharedLimits, AStatedBudgetStillLeavesAnEighthFree) {
  EXPECT_EQ(pages_for(under({limit(Kind::node, 800, 500)}, 9999 * kPage)), 400);
}

}  // namespace
}  // namespace gradwire::nccl::history
