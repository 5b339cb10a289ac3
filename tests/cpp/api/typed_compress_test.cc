// compress_values and decompress_values take floats and doubles without a cast.
#include <array>
#include <future>
#include <numeric>

#include <gtest/gtest.h>

#include "base/bytes.h"
#include "gradwire/compress.h"
#include "support/error_testing.h"

namespace gradwire::testing {
namespace {

using Sizes = std::vector<std::uint64_t>;

template <typename Value>
std::vector<Value> ramp(std::size_t count) {
  std::vector<Value> values(count);
  std::iota(values.begin(), values.end(), static_cast<Value>(-7.25));
  return values;
}

template <typename Value>
void expect_the_frames_of_bytes(DType dtype) {
  const std::vector<Value> values = ramp<Value>(2048);
  const auto frame = [&](const Sizes& shape, const CompressOptions& options) {
    return compress({.dtype = dtype, .shape = shape, .data = bytes_of(values)}, options);
  };
  const int rows = 64;
  const std::size_t columns = 32;
  EXPECT_EQ(compress_values(values), frame({2048}, {}));
  EXPECT_EQ(compress_values(values, {}), frame({2048}, {}));
  EXPECT_EQ(compress_values(values, {2048}), frame({2048}, {}));
  EXPECT_EQ(compress_values(std::span(values), {.level = 0}), frame({2048}, {.level = 0}));
  EXPECT_EQ(compress_values(values, {64, 32}), frame({64, 32}, {}));
  EXPECT_EQ(compress_values(values, {rows, columns}, {.level = 1}), frame({64, 32}, {.level = 1}));
  EXPECT_EQ(compress_values(values, std::vector<std::int64_t>{8, 8, 32}), frame({8, 8, 32}, {}));

  std::vector<Value> restored(values.size());
  decompress_values(compress_values(values, {64, 32}), restored);
  EXPECT_TRUE(std::ranges::equal(bytes_of(restored), bytes_of(values)));
  std::array<Value, 3> front{};
  decompress_values(compress_values(ramp<Value>(2)), std::span(front).first(2), {.threads = 2});
  EXPECT_EQ(front, (std::array<Value, 3>{-7.25, -6.25, 0}));
}

TEST(TypedCompress, WritesTheFramesThatBytesGive) {
  expect_the_frames_of_bytes<float>(DType::f32);
  expect_the_frames_of_bytes<double>(DType::f64);
}

TEST(TypedCompress, TakesEmptyTensorsAndScalars) {
  std::vector<float> none;
  EXPECT_EQ(tensor_header(compress_values(none)).shape, Sizes{0});
  decompress_values(compress_values(none, {0, 5}), none);
  EXPECT_EQ(tensor_header(compress_values(ramp<float>(1), Sizes())).shape, Sizes());
}

TEST(TypedCompress, RefusesAWrongShapeDtypeOrSizeAndWritesNothing) {
  constexpr ErrorKind kKind = ErrorKind::invalid_argument;
  const std::vector<float> values = ramp<float>(6);
  refusal(kKind, [&] { compress_values(values, {2, 2}); });
  EXPECT_EQ(refusal(kKind, [&] { compress_values(values, {-2, -3}); }), "shape: -2 is negative");
  std::vector<double> as_many_bytes(3);
  EXPECT_EQ(refusal(kKind, [&] { decompress_values(compress_values(values), as_many_bytes); }),
            "out: the frame holds f32, not f64");
  EXPECT_EQ(as_many_bytes, std::vector<double>(3));
  for (const std::size_t count : {5, 7}) {
    std::vector<float> out(count);
    refusal(kKind, [&] { decompress_values(compress_values(values), out); });
    EXPECT_EQ(out, std::vector<float>(count));
  }
}

TEST(TypedCompress, LeavesTheFunctionsOnBytesWithoutOverloads) {
  const std::vector<float> values = ramp<float>(6);
  const Sizes shape{2, 3};
  const TensorView view{.dtype = DType::f32, .shape = shape, .data = bytes_of(values)};
  const Bytes frame = std::async(compress, view, CompressOptions()).get();
  Bytes bytes(24);
  std::async(decompress_into, std::span(frame), std::span(bytes), DecompressOptions()).get();
  EXPECT_TRUE(std::ranges::equal(bytes, view.data));
}

}  // namespace
}  // namespace gradwire::testing
