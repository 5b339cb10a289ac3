// Level 0 on whole tensors.
#include "gradwire/gradwire.h"
#include "lossless/fast/body_writer.h"
#include "lossless/tensor_decoder.h"
#include "lossless/tensor_encoder.h"
#include "support/targets_testing.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

/// Also checks that a buffer of exactly the bound receives the same frame as a vector.
Bytes level0_round_trip(const Owned& tensor, int threads = 1) {
  const CompressOptions options{.level = 0, .threads = threads};
  Bytes frame = expect_round_trip(tensor, options);
  Bytes direct(compress_bound(tensor.dtype, element_count(tensor.shape)), 0xA5);
  direct.resize(compress_into(tensor.view(), direct, options));
  EXPECT_TRUE(direct == frame) << describe(tensor, options);
  return frame;
}

/// Coded, constant and stored chunks, with changes of content inside chunks.
Owned patchwork(DType dtype) {
  TensorMaker make(7);
  Owned tensor{.dtype = dtype, .shape = {0, 1000}, .data = {}};
  for (const Content content : {
           Content::bf16_values,
           Content::zeros,
           Content::mean_of_bf16,
           Content::random_bits,
           Content::dead_lines,
           Content::constant,
       }) {
    const std::uint64_t rows =
        content == Content::random_bits || content == Content::constant ? 135 : 35;
    const Bytes part = make(dtype, {rows, 1000}, content).data;
    tensor.data.insert(tensor.data.end(), part.begin(), part.end());
    tensor.shape[0] += rows;
  }
  return tensor;
}

TEST(Level0, EveryDtypeAndContentRoundTripsWithIdenticalBytesOnEveryTarget) {
  TensorMaker make(1);
  for (const DType dtype : all_dtypes()) {
    for (const Content content : kContents) {
      for (const Shape& shape : {Shape{}, Shape{0, 3}, Shape{37, 61}, draw_shape(make.random())}) {
        const Owned tensor = make(dtype, shape, content);
        same_on_every_target([&] { return level0_round_trip(tensor); });
      }
    }
  }
}

TEST(Level0, RowsOfAnyLengthCrossBlocksAndChunks) {
  TensorMaker make(2);
  for (const Shape& shape : {
           Shape{16385},
           Shape{2, 65537},
           Shape{13, 5051},
           Shape{9000, 2},
           Shape{2000, 1, 3, 3},
           Shape{1, 120, 147},
       }) {
    for (const DType dtype : {DType::bf16, DType::f16, DType::f32}) {
      const Owned tensor =
          make(dtype, shape, dtype == DType::f32 ? Content::specials : Content::dead_lines);
      same_on_every_target([&] { return level0_round_trip(tensor); });
    }
  }
}

TEST(Level0, IncompressibleDataKeepsTheBoundEvenIfScalesLookUseful) {
  TensorMaker make(3);
  for (const DType dtype : {DType::bf16, DType::f16, DType::f32}) {
    const Owned tensor = make(dtype, {14, 20000}, Content::random_bits);
    EXPECT_TRUE(level0_round_trip(tensor) == level0_round_trip(tensor, 2));
  }
}

TEST(Level0, SizesStayNearTheEntropy) {
  TensorMaker make(4);
  const auto bits = [&](DType dtype, Content content) {
    return 8.0 * static_cast<double>(level0_round_trip(make(dtype, {256, 384}, content)).size()) /
           (256 * 384);
  };
  // The exponent of a normal variable has 2.55 bits of entropy; 0.35 are allowed for the code and
  // the scales. Without prediction these tensors would take 3.4.
  constexpr double kExponent = 2.9;
  EXPECT_LT(bits(DType::bf16, Content::normal), 8 + kExponent);
  EXPECT_LT(bits(DType::f32, Content::bf16_values), 8 + kExponent);
  EXPECT_LT(bits(DType::f32, Content::normal), 24 + kExponent);
  EXPECT_LT(bits(DType::f16, Content::normal), 11 + kExponent + 0.5);     // a map of the subnormals
  EXPECT_LT(bits(DType::f32, Content::mean_of_bf16), 8 + kExponent + 4);  // half of plane 2
  EXPECT_LT(bits(DType::bf16, Content::mostly_zero), 1 + 12.0 / 5);       // a map, and a fifth live
}

TEST(Level0, BytesDependNeitherOnThreadsNorOnEarlierCalls) {
  Compressor reused({.level = 0});
  for (const DType dtype : {DType::f32, DType::bf16, DType::i16}) {
    const Owned tensor = patchwork(dtype);
    Bytes frame;
    reused.compress(tensor.view(), frame);
    EXPECT_TRUE(level0_round_trip(tensor, 3) == frame);
    EXPECT_TRUE(decompress(frame, {.threads = 3}).data == tensor.data);
  }
}

TEST(Level0, DecodeBlocksDeliversEveryLevelInOrder) {
  lossless::EncoderMemory memory;
  lossless::Scratch scratch;
  for (const Owned& tensor :
       {patchwork(DType::f32), Owned{.dtype = DType::f32, .shape = {0}, .data = {}}}) {
    for (const int level : {0, 1}) {
      Bytes bytes;
      lossless::encode_tensor(tensor.view(), {.level = level}, true, memory, bytes);
      const std::size_t size = bytes.size();
      bytes.resize(size + frame::kTrailerSlack);
      const auto body = frame::read_tensor_body({bytes.data(), size}, 0, 0, true, UINT64_MAX);
      Bytes back;
      lossless::TensorDecoder(body, true)
          .decode_blocks(scratch, [&](std::uint64_t first, ByteSpan values) {
            EXPECT_EQ(4 * first, back.size());
            back.insert(back.end(), values.begin(), values.end());
          });
      EXPECT_TRUE(back == tensor.data);
    }
  }
}

TEST(Level0, EncodeFastWritesAnArchiveBodyWithoutChecksums) {
  const Owned tensor = patchwork(DType::bf16);
  lossless::EncoderMemory memory;
  Bytes expected;
  lossless::encode_tensor(tensor.view(), {.level = 0, .checksum = false}, true, memory, expected);
  Bytes body(compress_bound(tensor.dtype, element_count(tensor.shape)) + lossless::kFastSlack);
  body.resize(lossless::encode_fast(tensor.view(), memory.fast, body.data()));
  EXPECT_TRUE(body == expected);
}

TEST(Level0, StreamingRangesAndAccumulationReadIt) {
  const Owned tensor = TensorMaker(5)(DType::f32, {100, 777}, Content::dead_lines);
  const Bytes frame = level0_round_trip(tensor);
  EXPECT_EQ(tensor_info(frame).pipeline, "cascade");
  Decompressor stream;
  Bytes streamed;
  for (std::size_t at = 0; at < frame.size(); at += 997)
    stream.feed(std::span(frame).subspan(at, std::min<std::size_t>(997, frame.size() - at)),
                streamed);
  stream.finish();
  EXPECT_TRUE(streamed == tensor.data);
  EXPECT_EQ(decompress_range(frame, 65000, 66000),
            exact(std::span(tensor.data).subspan(260000, 4000)));
  Bytes sums = tensor.data;
  decode_add(frame, sums, DType::f32, -1.0);
  EXPECT_TRUE(sums == Bytes(sums.size()));
}

TEST(Level0, ChecksumsCatchDamageToAnyByte) {
  const Bytes frame = level0_round_trip(TensorMaker(6)(DType::bf16, {20, 40}, Content::dead_lines));
  for (std::size_t at = 0; at < frame.size(); ++at) {
    Bytes damaged = frame;
    damaged[at] ^= static_cast<std::uint8_t>(1U << at % 8);
    EXPECT_NE(error_kind([&] { decompress(damaged); }), 0) << at;
  }
}

TEST(Level0, TheCInterfaceSelectsItOnlyOnRequest) {
  const Owned tensor = TensorMaker(8)(DType::bf16, {20, 40}, Content::normal);
  for (const auto& [options, level] : {std::pair{"level=0", 0}, std::pair{"", 2}}) {
    gradwire_compressor* compressor = nullptr;
    ASSERT_EQ(gradwire_compressor_new(options, &compressor), GRADWIRE_OK);
    Bytes frame(tensor.data.size());
    std::size_t size = 0;
    EXPECT_EQ(gradwire_compress(compressor, GRADWIRE_BF16, tensor.shape.data(), 2,
                                tensor.data.data(), frame.data(), frame.size(), &size),
              GRADWIRE_OK);
    gradwire_compressor_free(compressor);
    frame.resize(size);
    EXPECT_EQ(frame, compress(tensor.view(), {.level = level}));
  }
}

}  // namespace
}  // namespace gradwire::testing
