#include <gmock/gmock.h>
#include <sys/mman.h>
#include <sys/prctl.h>

#include "support/error_testing.h"
#include "support/history_testing.h"

namespace gradwire::nccl::history {
namespace {

class NcclHistoryBudget : public ::testing::Test {
 protected:
  void TearDown() override { ::unsetenv("GRADWIRE_NCCL_HISTORY"); }
};

TEST_F(NcclHistoryBudget, FreedPagesGoBackToTheSystem) {
  Budget budget(testing::history_settings());
  SegmentPool pool(budget);
  const Memory neighbor = pool.allocate();
  Memory memory = pool.allocate();
  const auto is_resident = [address = memory->bytes] {
    unsigned char state = 0;
    return ::mincore(address, 1, &state) == 0 && state % 2 == 1;
  };
  EXPECT_TRUE(is_resident());
  memory.reset();
  EXPECT_FALSE(is_resident());
}

TEST_F(NcclHistoryBudget, WithoutHugePagesTheLossOfAnyPageIsFound) {
  Settings settings;
  settings.read_limits = [] {
    return std::vector<MemoryLimit>{{.kind = MemoryLimit::Kind::cgroup, .available = INT32_MAX}};
  };
  Budget budget(settings);
  SegmentPool pool(budget);
  ::prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0);  // NOLINT(*-vararg): Linux
  const SegmentTable segments{{1, pool.allocate()}, {2, pool.allocate()}};
  std::uint32_t position = 0;
  EXPECT_THAT(pool.find_reclaimed(segments, position), ::testing::IsEmpty());
  ::madvise(segments.at(2)->bytes + kSegmentBytes / 2, ::getpagesize(), MADV_DONTNEED);
  EXPECT_THAT(pool.find_reclaimed(segments, position), ::testing::ElementsAre(2));
  ::prctl(PR_SET_THP_DISABLE, 0, 0, 0, 0);  // NOLINT(*-vararg): Linux
}

TEST_F(NcclHistoryBudget, FreedAddressSpaceGoesBackToTheSystem) {
  Budget budget(testing::history_settings());
  SegmentPool pool(budget);
  std::uint8_t* const address = pool.allocate()->bytes;
  unsigned char state = 0;
  EXPECT_NE(::mincore(address, 1, &state), 0);
}

TEST_F(NcclHistoryBudget, AShortageReportsTheLargestDemandEvenIfItHasFallenSince) {
  statistics().sufficient = 0;
  Budget budget({});
  budget.add_demand(900, false);
  EXPECT_EQ(statistics().sufficient, 0);
  budget.add_demand(-600, true);
  EXPECT_EQ(statistics().sufficient, 900);
  budget.add_demand(700, false);
  EXPECT_EQ(statistics().sufficient.exchange(0), 1000);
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
  for (const char* const bad : {"2", "GB", "-1GB", "nanGB", "1e30GB", "4Gbit"}) {
    EXPECT_THAT(testing::refusal(ErrorKind::invalid_argument, [&] { read(bad); }),
                ::testing::HasSubstr("GRADWIRE_NCCL_HISTORY"));
  }
}

}  // namespace
}  // namespace gradwire::nccl::history
