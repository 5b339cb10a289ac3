// Repeats the training of H.Huff's fixed tables.

#include "lossless/hybrid_huffman/k_means.h"

#include "base/hash.h"
#include "lossless/hybrid_huffman/h_huff.h"
#include "support/select_testing.h"
#include "support/targets_testing.h"
#include "support/tensor_testing.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

/// Keeps the largest tenth of each slice, as a sparsifier would.
std::vector<float> sparsified(std::vector<float> values) {
  constexpr std::size_t kSlice = 32768;
  for (std::size_t first = 0; first < values.size(); first += kSlice) {
    const auto slice = std::span(values).subspan(first, std::min(kSlice, values.size() - first));
    std::vector<float> sizes(slice.size());
    std::ranges::transform(slice, sizes.begin(), [](float value) { return std::fabs(value); });
    std::ranges::sort(sizes);
    const float least = sizes[sizes.size() * 9 / 10];
    std::ranges::replace_if(slice, [least](float value) { return std::fabs(value) < least; }, 0.0F);
  }
  return values;
}

/// Squares spread twice as wide, as Adam's second moments do.
std::vector<float> squared(std::vector<float> values) {
  for (float& value : values) value *= value;
  return values;
}

std::vector<std::vector<float>> training_data() {
  std::vector<std::vector<float>> data;
  for (const char* name : {
           "gpt-fp32-mid",
           "gpt-bf16-mid-r0",
           "gpt-weights-bf16",
           "resnet18-bf16-mid-r0",
           "vgg16-bf16-mid-r0",
       }) {
    const std::vector<float> values = lossy::select_testing::sample_values(name);
    data.insert(data.end(), {values, sparsified(values), squared(values)});
  }
  return data;
}

std::vector<CodeLengths> trained_on(const std::vector<std::vector<float>>& data) {
  std::vector<TensorView> tensors;
  tensors.reserve(data.size());
  for (const std::vector<float>& values : data)
    tensors.push_back({.dtype = DType::f32, .shape = {}, .data = bytes_of(values)});
  return train_tables(tensors);
}

std::string as_source(std::span<const CodeLengths> tables) {
  std::string text;
  for (const CodeLengths& table : tables) text += formatted("{{{}}},\n", joined(table, ", "));
  return text;
}

TEST(KMeans, BuildsTheFixedTablesFromTheSampleFiles) {
  const auto data = training_data();
  const auto tables = testing::same_on_every_target([&] { return trained_on(data); });
  EXPECT_EQ(as_source(tables), as_source(h_huff::kTables));
}

TEST(KMeans, TheFixedTablesAreThoseOfTheFormat) {
  EXPECT_EQ(formatted("{:016x}", hash64(bytes_of(h_huff::kTables))), "b683548935de4ab7");
  for (const CodeLengths& table : h_huff::kTables) {
    unsigned kraft_sum = 0;
    for (const unsigned length : table) kraft_sum += 2048U >> length;
    EXPECT_EQ(kraft_sum, 2048U) << "every symbol needs a code, and the code must be complete";
    EXPECT_EQ(std::ranges::count(h_huff::kTables, table), 1);
  }
}

TEST(KMeans, GivesEachKindOfDataATable) {
  // One tensor has a single exponent, and the other has four in turn.
  std::vector<std::vector<float>> data{std::vector(8192, 1.0F), std::vector(8192, 1.0F)};
  for (std::size_t i = 0; i < 8192; ++i) data[1][i] = static_cast<float>(1U << i % 4);
  const std::vector<CodeLengths> tables = trained_on(data);
  const auto has = [&](auto is_fit) { return std::ranges::any_of(tables, is_fit); };
  EXPECT_TRUE(has([](const CodeLengths& table) { return table[9] == 1; }));
  EXPECT_TRUE(
      has([](const CodeLengths& t) { return t[7] + t[8] + t[9] + t[10] == 2 + 2 + 2 + 3; }));
  EXPECT_TRUE(trained_on({std::vector(8192, 0.0F)}).empty());
}

}  // namespace
}  // namespace gradwire::lossless::hybrid_huffman
