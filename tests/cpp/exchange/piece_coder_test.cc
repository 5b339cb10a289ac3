#include "exchange/exact/piece_coder.h"

#include <random>

#include <gtest/gtest.h>

#include "gradwire/error.h"

namespace gradwire::exchange {
namespace {

TEST(PieceCoder, Level0SendsSmallChangesAsBlockDeltasAndNewValuesWhole) {
  constexpr std::size_t kElements = 40'001;
  const Piece piece{.parts = {{.n = kElements, .shape = {kElements}}}, .elements = kElements};
  PieceCoder coder(DType::bf16, {.compress = {.level = 0}});
  std::vector<GroupBytes> groups(1);
  for (const auto& [stride, form, most_bytes] : {std::tuple(200U, 3, 1000U), {1U, 1, 80'003U}}) {
    std::mt19937 random(stride);
    Bytes before(2 * kElements);
    for (std::uint8_t& byte : before) byte = static_cast<std::uint8_t>(random());
    Bytes after = before;
    for (std::size_t i = 0; i < after.size(); i += stride)
      after[i] = static_cast<std::uint8_t>(random());
    Bytes buffer(coder.room(piece));
    const ByteSpan payload(buffer.data(),
                           coder.encode(piece, after.data(), before.data(), buffer.data(), groups));
    EXPECT_EQ(payload[0], form);
    EXPECT_LE(payload.size(), most_bytes);
    Bytes restored(after.size());
    coder.decode(piece, payload, before.data(), restored.data());
    EXPECT_TRUE(restored == after);
    if (form != 3) continue;
    EXPECT_THROW(coder.decode(piece, payload, nullptr, restored.data()), Error);
    ++buffer[5];  // This is the size of the first delta.
    EXPECT_THROW(coder.decode(piece, payload, before.data(), restored.data()), Error);
  }
}

}  // namespace
}  // namespace gradwire::exchange
