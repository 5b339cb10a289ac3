// Every target of this CPU writes the same bytes and restores the same bits, at every length and
// wherever in memory the elements begin.

#include <cstdlib>

#include "gradwire/delta.h"
#include "gradwire/lossy.h"
#include "gradwire/methods.h"
#include "support/error_testing.h"
#include "support/lossy_testing.h"
#include "support/method_specs.h"
#include "support/targets_testing.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

/// Compresses and restores on every target, with the elements `offset` bytes behind a border.
void expect_same(const Owned& tensor, const CompressOptions& options, std::size_t offset) {
  SCOPED_TRACE(describe(tensor, options));
  Bytes moved(tensor.data.size() + offset);
  std::copy(tensor.data.begin(), tensor.data.end(),
            moved.begin() + static_cast<std::ptrdiff_t>(offset));
  const std::span<const std::uint8_t> elements = std::span(moved).subspan(offset);
  const Bytes frame = same_on_every_target(
      [&] { return compress({tensor.dtype, tensor.shape, elements}, options); });
  on_every_target([&] {
    Bytes back(moved.size(), 0xAA);
    decompress_into(frame, std::span(back).subspan(offset));
    EXPECT_TRUE(std::equal(elements.begin(), elements.end(),
                           back.begin() + static_cast<std::ptrdiff_t>(offset)));
  });
}

TEST(Targets, ScalarIsThereAndOthersAreNamed) {
  const std::vector<simd::Target> targets = simd::targets();
  ASSERT_FALSE(targets.empty());
  EXPECT_EQ(targets.front(), simd::Target::scalar);
  on_every_target([] { EXPECT_FALSE(simd::name(simd::target()).empty()); });
}

TEST(Targets, EveryContentAtEveryLevel) {
  TensorMaker make(11);
  std::size_t offset = 0;
  for (const DType dtype : all_dtypes()) {
    for (const Content content : kContents) {
      for (int level = 1; level <= 3; ++level) {
        for (const Shape& shape : {Shape{70, 61}, Shape{34, 5, 3, 3}, Shape{997}})
          expect_same(make(dtype, shape, content), {.level = level}, offset++ % 9);
      }
    }
  }
}

TEST(Targets, EveryLengthToTwoBlocks) {
  TensorMaker make(12);
  for (std::uint64_t n = 0; n <= 140; ++n) {
    for (const DType dtype : kFloats) {
      const int level = 1 + static_cast<int>(n % 3);
      expect_same(make(dtype, {n}, Content::normal), {.level = level}, n % 5);
      expect_same(make(dtype, {3, n + 1}, Content::mostly_zero), {.level = level}, n % 7);
    }
  }
}

TEST(Targets, DrawnTensorsAndOptions) {
  TensorMaker make(13);
  for (int round = 0; round < 300; ++round) {
    std::mt19937_64& random = make.random();
    const Shape shape = draw_shape(random);
    const DType dtype = kFloats[random() % std::size(kFloats)];
    const Content content = kContents[random() % std::size(kContents)];
    CompressOptions options{.level = 1 + static_cast<int>(random() % 3)};
    options.coder = static_cast<Coder>(random() % 3);
    options.pairs = random() % 2 == 0;
    expect_same(make(dtype, shape, content), options, random() % 16);
  }
}

TEST(Targets, LargeTensors) {
  TensorMaker make(14);
  for (const DType dtype : kFloats) {
    for (int level = 1; level <= 3; ++level) {
      expect_same(make(dtype, {300, 701}, Content::normal), {.level = level}, 0);
      expect_same(make(dtype, {128, 128, 3, 3}, Content::alike_kernels), {.level = level}, 1);
    }
  }
}

TEST(Targets, Deltas) {
  TensorMaker make(15);
  for (const DType dtype : all_dtypes()) {
    for (const std::uint64_t n : {5u, 64u, 1000u, 70001u}) {
      const Owned before = make(dtype, {n}, Content::normal);
      Owned after = before;
      for (std::uint8_t& byte : after.data)
        if (make.random()() % 40 == 0) byte = static_cast<std::uint8_t>(byte + 1);
      const Bytes frame =
          same_on_every_target([&] { return compress_delta(after.view(), before.data); });
      const Bytes back =
          same_on_every_target([&] { return decompress_delta(frame, before.data).data; });
      EXPECT_TRUE(back == after.data) << dtype_name(dtype) << ' ' << n;
    }
  }
}

/// Lossy methods for which `call` is no error: some make no files, others need a reference.
template <typename Call>
void with_each_method(const Call& call) {
  std::size_t done = 0;
  for (const Method& method : methods()) {
    if (!is_lossy_method(method.name)) continue;
    SCOPED_TRACE(std::string(method.name));
    done += error_kind([&] { call(std::string(testing::spec_of(method))); }) == 0;
  }
  EXPECT_GT(done, 10u);
}

/// As its first step sends it, and as it comes back.
TEST(Targets, LossyMethodsOnTensors) {
  TensorMaker make(16);
  const Owned matrix = make(DType::f32, {61, 67}, Content::normal);
  const Owned line = make(DType::f32, {10007}, Content::normal);
  with_each_method([&](const std::string& method) {
    for (const Owned* const tensor : {&matrix, &line}) {
      const Bytes frame =
          same_on_every_target([&] { return compress_lossy(tensor->view(), method, "weight"); });
      same_on_every_target([&] { return decompress(frame).data; });
    }
  });
}

/// With what is kept of earlier steps, and the sums of several ranks.
TEST(Targets, LossyExchanges) {
  with_each_method([](const std::string& method) {
    same_on_every_target([&] {
      World world(method, 3);
      for (std::uint64_t step = 0; step < 3; ++step) world.step(100 * step);
      return world.data;
    });
  });
}

TEST(Targets, ThoseThatTheCpuLacksAreRefused) {
  const bool has_neon = simd::targets().back() == simd::Target::neon;
  expect_error(ErrorKind::invalid_argument,
               [&] { simd::use(has_neon ? simd::Target::avx2 : simd::Target::neon); });
}

}  // namespace
}  // namespace gradwire::testing
