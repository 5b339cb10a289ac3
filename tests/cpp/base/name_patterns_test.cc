// The patterns of rules, and the nearest name of one that matches nothing.
#include "base/name_patterns.h"

#include <vector>

#include <gtest/gtest.h>

namespace gradwire {
namespace {

TEST(NamePatterns, MatchWholeNames) {
  for (const char* pattern : {
           "*",
           "head.*",
           "*.weight",
           "h*t",
           "head.?.weight",
           "head.[0-3].*",
           "head.[!ab].*",
           "body.* | head.*",
           " head.2.weight\r",
       })
    EXPECT_TRUE(matches_pattern(pattern, "head.2.weight")) << pattern;
  for (const char* pattern : {
           "",
           "head",
           "*.bias",
           "head.??.weight",
           "head.[3-9].*",
           "head.[!2].*",
           "body.*|tail.*",
           "head.[2.weight",
           "HEAD.*",
       })
    EXPECT_FALSE(matches_pattern(pattern, "head.2.weight")) << pattern;
}

TEST(NamePatterns, TakeCharactersOfSeveralBytesAsOne) {
  EXPECT_TRUE(matches_pattern("?.weight", "\xCE\xB2.weight"));
  EXPECT_TRUE(matches_pattern("[\xCE\xB1-\xCE\xB3].*", "\xCE\xB2.weight"));
  EXPECT_FALSE(matches_pattern("??.weight", "\xCE\xB2.weight"));
}

TEST(NamePatterns, KeepNamesWithSpecialCharacters) {
  const std::vector<std::string> names{"w[0]", "w0", "a|b", "a", "x*", "x?", "xy", "[", "]"};
  for (const std::string& name : names) {
    EXPECT_TRUE(matches_pattern(name, name)) << name;
    for (const std::string& other : names)
      EXPECT_EQ(matches_pattern(escape_pattern(name), other), name == other) << name << other;
  }
}

TEST(NamePatterns, NameTheNearestTensorHoweverFarItIs) {
  const std::vector<std::string> names{"bias", "body.weight", "head.weight"};
  for (const char* pattern : {"head.wieght", "head", "heads.w*", "model.head.weight"})
    EXPECT_EQ(nearest_tensor(pattern, names), " (did you mean 'head.weight'?)") << pattern;
  EXPECT_EQ(nearest_tensor("body.weight,bias", names),
            " (did you mean 'body.weight'?); write 'a|b' for several names");
  EXPECT_EQ(nearest_tensor("head", {}), "");
}

}  // namespace
}  // namespace gradwire
