#include "nccl/content.h"

#include <fstream>

#include <gtest/gtest.h>

#include "support/error_testing.h"
#include "support/transport_testing.h"

namespace gradwire::nccl {
namespace {

/// Returns the tensors of a safetensors file as one flat buffer, as in a bucket.
Bytes flat_sample(const std::string& name) {
  std::ifstream file(GRADWIRE_TESTS_DIR "/data/" + name + ".safetensors", std::ios::binary);
  const Bytes bytes(std::istreambuf_iterator<char>(file), {});
  return {bytes.begin() + 8 + load<std::int64_t>(bytes.data()), bytes.end()};
}

TEST(NcclContent, TheTypeOfRealTensorsIsRecognized) {
  const std::vector<std::pair<std::string, DType>> samples{
      {"gpt-bf16-mid-r0", DType::bf16},      {"gpt-weights-bf16", DType::bf16},
      {"resnet18-bf16-mid-r0", DType::bf16}, {"vgg16-bf16-mid-r0", DType::bf16},
      {"gpt-bf16amp-mid-r0", DType::f32},    {"gpt-fp32-mid", DType::f32},
      {"resnet18-f16-mid", DType::f16},
  };
  constexpr std::size_t kPiece = 65536;
  for (const auto& [name, dtype] : samples) {
    const Bytes data = flat_sample(name);
    ASSERT_GT(data.size(), 4 * kPiece);
    for (std::size_t at = 0; at + kPiece <= data.size(); at += kPiece)
      EXPECT_EQ(guess_dtype(ByteSpan(data).subspan(at, kPiece)), dtype) << name << " at " << at;
  }
}

TEST(NcclContent, RandomBytesAndOddSizesHaveNoType) {
  std::mt19937 random(5);  // NOLINT(bugprone-random-generator-seed)
  Bytes noise(8192);
  for (int i = 0; i < 50; ++i) {
    std::ranges::generate(noise, std::ref(random));
    EXPECT_EQ(guess_dtype(noise), std::nullopt);
  }
  EXPECT_EQ(guess_dtype(testing::normal_bf16_bytes(8193)), std::nullopt);
  EXPECT_EQ(guess_dtype(testing::normal_bf16_bytes(8194)), DType::bf16);
}

TEST(NcclContent, LinesOfBothLlProtocolsArePolledAndNotCoded) {
  for (const std::size_t size : {128, 4096, 300032}) {
    Bytes ll = testing::normal_bf16_bytes(size);
    Bytes ll128 = ll;
    for (std::size_t at = 4; at < size; at += 8) store<std::uint32_t>(&ll[at], 77);
    for (std::size_t at = 120; at < size; at += 128) store<std::uint64_t>(&ll128[at], 77);
    Bytes ll128_of_zeros(size);
    for (std::size_t at = 120; at < size; at += 128) ll128_of_zeros[at] = 77;
    for (const Bytes& message : {ll, ll128, ll128_of_zeros}) {
      EXPECT_TRUE(send_options(message).is_polled);
      EXPECT_FALSE(send_options(message).may_code);
    }
  }
  const transport::SendOptions plain = send_options(testing::normal_bf16_bytes(4096));
  EXPECT_TRUE(plain.may_code && !plain.is_polled);
  // LL's flag wraps around to zero, so zeros are stored with care, but they are still coded.
  const transport::SendOptions zeros = send_options(Bytes(4096, 0));
  EXPECT_TRUE(zeros.may_code && zeros.is_polled);
}

TEST(NcclContent, ThePieceCodecRestoresEveryBitAndRefusesAnotherSize) {
  const transport::Codec codec = piece_codec();
  Bytes integers(transport::kMaxPieceBytes);
  for (std::size_t at = 0; at < integers.size(); at += 8) store(&integers[at], at % 50257);
  for (Bytes piece : {
           flat_sample("gpt-fp32-mid"),
           flat_sample("resnet18-f16-mid"),
           integers,
           Bytes(integers.size(), 0),
       }) {
    piece.resize(transport::kMaxPieceBytes);
    Bytes payload(piece.size() + transport::kCodecSlackBytes);
    const std::size_t size = codec.make_encoder()->encode(piece, true, payload).payload_bytes;
    ASSERT_GT(size, 0U);
    EXPECT_LT(size, 0.9 * static_cast<double>(piece.size()));
    Bytes restored(piece.size(), 0xFF);
    codec.make_decoder()->decode(ByteSpan(payload).first(size), restored);
    EXPECT_TRUE(restored == piece);
    restored.resize(piece.size() + 4);
    testing::refusal(ErrorKind::corrupt, [&] {
      codec.make_decoder()->decode(ByteSpan(payload).first(size), restored);
    });
  }
}

}  // namespace
}  // namespace gradwire::nccl
