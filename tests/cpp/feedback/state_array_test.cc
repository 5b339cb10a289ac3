#include "feedback/state_array.h"

#include <algorithm>
#include <functional>
#include <unistd.h>
#include <vector>

#include <gtest/gtest.h>
#include <sys/wait.h>

#include "base/parent_pages.h"
#include "gradwire/error.h"

namespace gradwire::feedback {
namespace {

constexpr std::size_t kLargeArray = StateMemory::kLeastMappedBytes / sizeof(float);

StateArray array_of_ones(std::size_t size) { return StateArray(std::vector<float>(size, 1)); }

StateArray ones_kept_from_children(std::size_t size) {
  StateArray array = array_of_ones(size);
  array.keep_from_children();
  return array;
}

bool has_ones(const StateArray& array, std::size_t size) {
  return std::ranges::equal(array.values(), std::vector<float>(size, 1));
}

bool holds_in_child(const std::function<bool()>& condition) {
  const pid_t child = ::fork();
  if (child == 0) {
    try {
      ::_exit(condition() ? 0 : 1);
    } catch (const Error&) {
      ::_exit(2);
    }
  }
  int status = -1;
  return ::waitpid(child, &status, 0) == child && status == 0;
}

bool holds_in_worker(const std::function<bool()>& condition) {
  return holds_in_child([&] {
    parent_pages::release();
    return condition();
  });
}

bool is_refused(const StateArray& array) {
  try {
    has_ones(StateArray(array), kLargeArray);
    return false;
  } catch (const Error& error) {
    return error.kind() == ErrorKind::unsupported;
  }
}

TEST(StateArray, IsCreatedOnceAndCopiedBetweenSizes) {
  StateArray copy;
  for (const std::size_t size : {kLargeArray - 1, kLargeArray, kLargeArray, std::size_t{0}}) {
    StateArray array;
    array.create(size);
    for (float& value : array.values()) value += 1;
    array.create(size);
    copy = array;
    std::ranges::fill(array.values(), 2.0F);
    EXPECT_TRUE(has_ones(copy, size));
  }
}

TEST(StateArray, CombinesWithAnotherAndTakesAnEmptyOneForZeros) {
  StateArray array(std::array{1.0F, -2.0F});
  const StateArray other(std::array{8.0F, 16.0F});
  array.combine(2, 0.5, other);
  EXPECT_TRUE(std::ranges::equal(array.values(), std::array{6.0F, 4.0F}));
  array.combine(0.5, 7, StateArray());
  array.add(-1, other);
  EXPECT_TRUE(std::ranges::equal(array.values(), std::array{-5.0F, -14.0F}));
  EXPECT_EQ(array.estimated_squares(1), 25);
  EXPECT_FALSE(array.is_zero());
  array.scale(0);
  EXPECT_TRUE(array.is_zero());
  StateArray unused;
  unused.add(1, other);
  EXPECT_TRUE(unused.empty() && unused.is_zero());
  EXPECT_EQ(unused.estimated_squares(2), 0);
}

TEST(StateArray, AnOrdinaryChildInheritsIt) {
  const StateArray array = ones_kept_from_children(kLargeArray);
  EXPECT_TRUE(holds_in_child([&] { return has_ones(array, kLargeArray); }));
}

TEST(StateArray, AWorkerKeepsAnUnmarkedArrayEvenWhereAMarkedOneWas) {
  ones_kept_from_children(kLargeArray);
  const StateArray array = array_of_ones(kLargeArray);
  EXPECT_TRUE(holds_in_worker([&] { return has_ones(array, kLargeArray); }));
}

TEST(StateArray, CopiesAndLaterValuesAreKeptFromWorkersToo) {
  StateArray replaced = ones_kept_from_children(0);
  replaced = array_of_ones(kLargeArray);
  const StateArray copy(replaced);
  EXPECT_TRUE(holds_in_worker([&] { return is_refused(replaced) && is_refused(copy); }));
}

TEST(StateArray, AWorkerNeverReadsZeros) {
  const StateArray small = ones_kept_from_children(kLargeArray - 1);
  const StateArray large = ones_kept_from_children(kLargeArray);
  EXPECT_TRUE(holds_in_worker([&] { return has_ones(small, kLargeArray - 1); }));
  EXPECT_TRUE(holds_in_worker([&] { return is_refused(large); }));
  EXPECT_TRUE(has_ones(large, kLargeArray));
}

TEST(StateArray, AWorkerCanReplaceAnArrayAndForkAgain) {
  StateArray array = ones_kept_from_children(kLargeArray);
  EXPECT_TRUE(holds_in_worker([&] {
    const StateArray own = array_of_ones(kLargeArray);
    array = own;
    return has_ones(array, kLargeArray) && holds_in_worker([&] { return is_refused(array); });
  }));
}

}  // namespace
}  // namespace gradwire::feedback
