#include "nccl/thread_count.h"

#include <gtest/gtest.h>

namespace gradwire::nccl {
namespace {

TEST(NcclThreadCount, ARankMayUseTheCoresThatNoScriptNeeds) {
  EXPECT_EQ(default_thread_count({.own_mask = 4, .parent_mask = 4, .quota = {}}, 1), 3U);
  EXPECT_EQ(default_thread_count({.own_mask = 14, .parent_mask = 14, .quota = {}}, 8), 6U);
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = {}}, 8), 16U);
  EXPECT_EQ(default_thread_count({.own_mask = 2, .parent_mask = 2, .quota = {}}, 2), 1U);
}

TEST(NcclThreadCount, OnlyTheRanksInTheSameMaskCount) {
  EXPECT_EQ(default_thread_count({.own_mask = 6, .parent_mask = 96, .quota = {}}, 8), 5U);
  EXPECT_EQ(default_thread_count({.own_mask = 8, .parent_mask = 16, .quota = {}}, 8), 4U);
}

TEST(NcclThreadCount, TwoBusyRanksAndAllScriptsFitTheQuota) {
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 16}, 8), 4U);
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 4.5}, 1), 3U);
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 0.5}, 8), 1U);
}

TEST(NcclThreadCount, AJobKeepsTheCoresThatTheHelperThreadsOfNcclWouldUse) {
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 10}, 8, 0), 1U);
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 10}, 8, 2), 5U);
  EXPECT_EQ(default_thread_count({.own_mask = 96, .parent_mask = 96, .quota = 2.5}, 8, 2), 2U);
  EXPECT_EQ(default_thread_count({.own_mask = 1, .parent_mask = 96, .quota = {}}, 1, 2), 1U);
}

}  // namespace
}  // namespace gradwire::nccl
