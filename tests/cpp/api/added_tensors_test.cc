#include "api/added_tensors.h"

#include <array>
#include <string>

#include <gtest/gtest.h>

namespace gradwire::api {
namespace {

TEST(NameSet, FindsEveryNameWhileItGrows) {
  NameSet names;
  for (int round = 0; round < 2; ++round) {
    EXPECT_TRUE(names.insert(""));
    for (int k = 0; k < 5000; ++k) {
      ASSERT_TRUE(names.insert(std::to_string(k)));
      ASSERT_FALSE(names.insert(std::to_string(k / 2)));
    }
    EXPECT_FALSE(names.insert(""));
    names.clear();
  }
}

TEST(NameSet, TakesBackOnlyTheLastName) {
  NameSet names;
  for (int k = 0; k < 1000; ++k) {
    ASSERT_TRUE(names.insert("taken back"));
    names.erase_last();
    ASSERT_TRUE(names.insert(std::to_string(k)));
  }
  for (int k = 0; k < 1000; ++k) ASSERT_FALSE(names.insert(std::to_string(k)));
}

TEST(TensorKinds, GivesAnAliasTheKindOfItsOriginal) {
  const std::array<std::uint64_t, 2> shape{2, 3};
  const std::array<std::uint8_t, 12> data{};
  TensorKinds kinds;
  kinds.add({.dtype = DType::f32, .shape = {}, .data = std::span(data).first(4)});
  kinds.add({.dtype = DType::f16, .shape = shape, .data = data});
  kinds.add_alias(1);
  const std::vector<frame::ArchiveEntry> entries{{.name = "a"}, {.name = "b"}, {.name = "c"}};
  const std::vector<SourceTensor> tensors = kinds.with_names(entries);
  ASSERT_EQ(tensors.size(), 3U);
  EXPECT_TRUE(tensors[0].shape.empty());
  EXPECT_EQ(tensors[2].name, "c");
  EXPECT_EQ(tensors[2].dtype, DType::f16);
  EXPECT_EQ(tensors[2].shape, (std::vector<std::uint64_t>{2, 3}));
  EXPECT_EQ(tensors[2].bytes, 12U);
}

}  // namespace
}  // namespace gradwire::api
