#include "nccl/coding/content.h"

#include <fstream>

#include <gtest/gtest.h>

#include "nccl/coding/piece_encoder.h"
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

// The coding rule learns from this sample that further attempts are wasted.
TEST(NcclContent, NoiseThatPassesForFloatsIsSentAsItIsAndTheAttemptIsReported) {
  std::mt19937 random(5);  // NOLINT(bugprone-random-generator-seed)
  Bytes data = testing::normal_bf16_bytes(transport::kMaxPieceBytes);
  for (std::size_t at = 0; at < data.size(); ++at)
    if (at % (data.size() / 16) >= 128) data[at] = static_cast<std::uint8_t>(random());
  ASSERT_EQ(guess_dtype(data), DType::bf16);
  Bytes out(data.size() + transport::kCodecSlackBytes);
  const transport::EncodedPiece encoded = PieceEncoder(nullptr).encode({.data = data}, out);
  EXPECT_EQ(encoded.payload_bytes, 0U);
  EXPECT_EQ(encoded.coding.input_bytes, data.size());
  EXPECT_EQ(encoded.coding.output_bytes, data.size());
}

TEST(NcclContent, LinesOfBothLlProtocolsArePolled) {
  for (const std::size_t size : {128, 4096, 300032}) {
    Bytes ll = testing::normal_bf16_bytes(size);
    Bytes ll128 = ll;
    for (std::size_t at = 4; at < size; at += 8) store<std::uint32_t>(&ll[at], 77);
    for (std::size_t at = 120; at < size; at += 128) store<std::uint64_t>(&ll128[at], 77);
    Bytes ll128_of_zeros(size);
    for (std::size_t at = 120; at < size; at += 128) ll128_of_zeros[at] = 77;
    for (const Bytes& message : {ll, ll128, ll128_of_zeros}) {
      EXPECT_TRUE(send_options(message).is_polled);
    }
  }
  EXPECT_FALSE(send_options(testing::normal_bf16_bytes(4096)).is_polled);
  // LL's flag wraps around to zero.
  EXPECT_TRUE(send_options(Bytes(4096, 0)).is_polled);
}

TEST(NcclContent, TensorsThatLookLikeLinesWithFlagsAreCompressed) {
  testing::LoopbackConnection connection(
      testing::transport_context({.compression = transport::Compression::always}));
  const auto size_fraction = [&](ByteSpan message) {
    EXPECT_TRUE(send_options(message).is_polled);
    Bytes buffer(message.size());
    const auto send = connection.transfer(message, buffer, send_options(message));
    EXPECT_TRUE(std::ranges::equal(buffer, message));
    return static_cast<double>(send->wire_bytes) / static_cast<double>(message.size());
  };
  EXPECT_LT(size_fraction(bytes_of(std::vector<float>(250001, 1.0F))), 0.002);
  EXPECT_LT(size_fraction(bytes_of(std::vector<std::int64_t>(125000, -100))), 0.002);
  Bytes with_constant_column = testing::normal_bf16_bytes(128000);
  for (std::size_t at = 120; at < with_constant_column.size(); at += 128)
    store<std::uint64_t>(&with_constant_column[at], 0x3F803F803F803F80);
  EXPECT_LT(size_fraction(with_constant_column), 0.75);
}

TEST(NcclContent, ThePieceCodecRestoresEveryBitAndRefusesAnotherSize) {
  const transport::Codec codec = piece_codec(nullptr);
  Bytes integers(transport::kMaxPieceBytes);
  for (std::size_t at = 0; at < integers.size(); at += 8) store(&integers[at], at % 50257);
  for (Bytes piece : {
           flat_sample("gpt-fp32-mid"),
           flat_sample("resnet18-f16-mid"),
           integers,
           Bytes(integers.size(), 0),
       }) {
    piece.resize(transport::kMaxPieceBytes - 4);
    Bytes payload(piece.size() + transport::kCodecSlackBytes);
    const transport::EncodedPiece encoded = codec.make_encoder()->encode({.data = piece}, payload);
    const std::size_t size = encoded.payload_bytes;
    ASSERT_GT(size, 0U);
    EXPECT_LT(size, 0.9 * static_cast<double>(piece.size()));
    Bytes restored(piece.size(), 0xFF);
    EXPECT_EQ(
        codec.make_decoder()->decode(ByteSpan(payload).first(size), encoded.checksum, 0, restored),
        transport::Decoder::Outcome::restored);
    EXPECT_TRUE(restored == piece);
    if (size < 200) continue;  // Constant blocks have any size.
    restored.resize(piece.size() + 4);
    testing::refusal(ErrorKind::corrupt, [&] {
      codec.make_decoder()->decode(ByteSpan(payload).first(size), 0, 0, restored);
    });
  }
}

}  // namespace
}  // namespace gradwire::nccl
