// Codes of at most 16 symbols have an encoder of their own on CPUs with AVX2.

#include <random>

#include "stages/entropy/huffman.h"
#include "support/targets_testing.h"

namespace gradwire::entropy {
namespace {

TEST(SmallHuffmanCode, EveryTargetWritesTheSameStream) {
  const Values lengths{1, 2, 3, 4, 5, 7, 7, 7, 8, 10, 11, 11, 11, 11, 11, 11};
  ASSERT_TRUE(is_complete_code(lengths));
  // Eight symbols take 56 bits, 57 bits, and the most that they can. Four take 32 and 33 bits.
  const std::vector<Bytes> bursts{
      Bytes(8, 5),
      {5, 5, 5, 5, 5, 5, 5, 8},
      Bytes(8, 14),
      {8, 8, 8, 8, 0, 0, 0, 0},
      {0, 0, 0, 0, 8, 8, 5, 9},
  };
  std::mt19937_64 random(0);  // NOLINT(bugprone-random-generator-seed)
  for (const std::size_t n : {1, 31, 32, 33, 255, 256, 257, 300, 9000}) {
    for (const Bytes& burst : bursts) {
      Bytes symbols(n);
      for (std::uint8_t& symbol : symbols)
        symbol = static_cast<std::uint8_t>(std::countr_zero(random() | 0x8000U));
      for (std::size_t at = 8; at + burst.size() <= n; at += 520)
        std::ranges::copy(burst, &symbols[at]);
      const Bytes stream = gradwire::testing::same_on_every_target([&] {
        Bytes out(stream_room(n));
        out.resize(HuffmanEncoder(lengths, false, n).encode_stream(symbols.data(), n, out.data()));
        return out;
      });
      Bytes decoded(n);
      EXPECT_TRUE(decode_short_stream(lengths, stream, decoded));
      EXPECT_EQ(decoded, symbols);
    }
  }
}

}  // namespace
}  // namespace gradwire::entropy
