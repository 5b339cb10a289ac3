#include "base/zstd/library.h"
#include "gradwire/frame.h"
#include "lossless/plan_cache.h"
#include "lossless/repeats/probe.h"
#include "lossless/tensor_decoder.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

/// These tests use the system's zstd, as a program does that links only the library.
class RepeatsTest : public ::testing::Test {
 protected:
  void SetUp() override {
#ifndef __x86_64__
    if (library_ == nullptr) GTEST_SKIP() << "an emulated system has no zstd";
#endif
    ASSERT_NE(library_, nullptr);
  }
  void TearDown() override { zstd::use_library(library_); }

  /// The first MiB has equal rows, and the rest is noise.
  static Owned mixed() {
    Owned tensor = TensorMaker(1)(DType::f32, {4500, 64}, Content::normal);
    for (std::size_t i = 256; i < 1U << 20U; ++i) tensor.data[i] = tensor.data[i % 256];
    return tensor;
  }

 private:
  const zstd::Library* library_ = zstd::library();
};

TEST_F(RepeatsTest, DecodesInPiecesAndAcrossChunks) {
  const Owned tensor = mixed();
  const Bytes frame = compress(tensor.view());
  EXPECT_EQ(tensor_info(frame).tables, "zstd in 1 of 2 chunks");
  EXPECT_TRUE(std::ranges::equal(decompress_range(frame, 262000, 263000),
                                 ByteSpan(tensor.data).subspan(4 * 262000, 4000)));
  Decompressor decompressor;
  Bytes restored;
  for (std::size_t at = 0; at < frame.size(); at += 100)
    decompressor.feed(ByteSpan(frame).subspan(at, std::min<std::size_t>(100, frame.size() - at)),
                      restored);
  decompressor.finish();
  EXPECT_TRUE(restored == tensor.data);
}

TEST_F(RepeatsTest, WithoutZstdItWritesOtherPipelinesAndNamesWhatIsMissing) {
  const Owned tensor = mixed();
  const Bytes frame = compress(tensor.view());
  zstd::use_library(nullptr);
  EXPECT_TRUE(decompress(compress(tensor.view())).data == tensor.data);
  try {
    decompress(frame);
    ADD_FAILURE() << "the frame needs zstd";
  } catch (const Error& error) {
    EXPECT_EQ(error.kind(), ErrorKind::unsupported);
    EXPECT_NE(std::string(error.what()).find("libzstd1"), std::string::npos);
  }
}

TEST_F(RepeatsTest, ExchangesUseZstdButThePluginsEntryPointDoesNot) {
  const Owned tensor = mixed();
  lossless::EncoderMemory memory;
  lossless::PlanCache cache;
  Bytes bytes;
  lossless::encode_tensor(tensor.view(), {.level = 2}, true, memory, bytes);
  EXPECT_EQ(frame::pipeline_of(bytes), frame::Pipeline::scaled);
  for (unsigned step = 0; step < 2; ++step) {
    bytes.clear();
    lossless::encode_cached(tensor.view(), {.checksum = false}, cache, memory, bytes);
    EXPECT_EQ(cache.reuses(), step);
    const std::size_t size = bytes.size();
    bytes.resize(size + frame::kTrailerSlack);
    const auto body = frame::read_tensor_body(ByteSpan(bytes).first(size), 0, 0, false, UINT64_MAX);
    EXPECT_EQ(body.header.pipeline, frame::Pipeline::repeats);
    lossless::Scratch scratch;
    Bytes restored;
    lossless::TensorDecoder(body, false)
        .decode_blocks(scratch,
                       [&](std::uint64_t, ByteSpan values) { ByteWriter(restored).bytes(values); });
    EXPECT_TRUE(restored == tensor.data);
  }
}

TEST(RepeatProbeTest, NoiseAndZerosDoNotCallForZstd) {
  TensorMaker make(2);
  for (const DType dtype : {DType::f32, DType::bf16, DType::f16, DType::f64}) {
    for (const std::size_t kept : {1, 2, 9}) {
      Owned tensor = make(dtype, {300, 400}, Content::normal);
      for (std::size_t i = 0; i < tensor.data.size(); ++i)
        if (i / element_size(dtype) % kept != 0) tensor.data[i] = 0;
      const auto hints = lossless::probe_repeats(tensor.view(), compress(tensor.view()).size());
      EXPECT_TRUE(hints.copies.empty() && hints.few_values.empty()) << dtype_name(dtype) << kept;
    }
  }
}

}  // namespace
}  // namespace gradwire::testing
