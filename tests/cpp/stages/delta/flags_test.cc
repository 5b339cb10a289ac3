// The tables of FlagCoder, and the batches of rests, against the code that takes one at a time.
#include "stages/delta/flags.h"

#include <gtest/gtest.h>

#include "base/numeric/counter_random.h"
#include "stages/delta/rest.h"
#include "stages/delta/runs.h"
#include "support/targets_testing.h"

namespace gradwire::delta {
namespace {

/// Three bits come first, so that the code does not start at a whole byte.
constexpr unsigned kLeadingBits = 3;

template <typename Write>
Bytes stream_of(std::size_t values, const Write& write) {
  Bytes bytes(16 * values + 32);
  BitWriter out(bytes.data());
  out.put(5, kLeadingBits);
  write(out);
  bytes.resize(out.finish());
  return bytes;
}

BitReader reader_of(const Bytes& bytes) {
  BitReader in(bytes);
  in.skip(kLeadingBits);
  return in;
}

std::vector<std::uint16_t> places_of(const Bitmap& flags) {
  std::vector<std::uint16_t> places;
  for (std::size_t i = 0; i < flags.size(); ++i)
    if ((flags.words()[i / 64] >> i % 64 & 1U) != 0)
      places.push_back(static_cast<std::uint16_t>(i));
  return places;
}

/// Both readers accept the same bits, and get the same flags from them.
void expect_read_alike(const Bytes& bytes, std::uint32_t count, const RunCode& code) {
  BitReader by_places = reader_of(bytes);
  BitReader by_table = reader_of(bytes);
  std::vector<std::uint16_t> places(count + kRunSlack);
  const auto set = read_runs(by_places, count, code, places.data());
  Bitmap flags;
  ASSERT_EQ(FlagCoder().read(by_table, count, code, flags), set.has_value());
  if (!set) return;
  places.resize(*set);
  EXPECT_EQ(places_of(flags), places);
  EXPECT_EQ(by_table.position(), by_places.position());
}

void expect_coded_alike(const Bitmap& flags, const RunCode& code) {
  const auto count = static_cast<std::uint32_t>(flags.size());
  Bytes bytes = stream_of(count, [&](BitWriter& out) { FlagCoder().write(flags, code, out); });
  ASSERT_EQ(bytes, stream_of(count, [&](BitWriter& out) {
              write_runs(places_of(flags), count, code, out);
            }));
  expect_read_alike(bytes, count, code);
  bytes[random_bits(count, code.low_bits) % bytes.size()] ^= 0x10U;
  expect_read_alike(bytes, count, code);
  bytes.resize((bytes.size() + 1) / 2);
  expect_read_alike(bytes, count, code);
}

TEST(DeltaFlags, HaveTheBitsOfRuns) {
  for (const std::uint32_t count : {0U, 1U, 15U, 16U, 17U, 56U, 64U, 113U, 700U, 65536U}) {
    for (const std::uint32_t percent : {0U, 3U, 20U, 50U, 90U, 100U}) {
      if (count == 65536 && percent != 100) continue;
      std::vector<std::uint8_t> values(count);
      for (std::uint32_t i = 0; i < count; ++i)
        values[i] = random_below(count, i, 100) < percent ? 1 : 0;
      Bitmap flags;
      flags.mark_unequal<std::uint8_t>(values, 0);
      testing::on_every_target([&] {
        for (const unsigned low_bits : {0U, 1U, 2U, 3U, 4U, kMaxLowBits})
          for (const bool rare : {false, true})
            expect_coded_alike(flags, {.low_bits = low_bits, .rare = rare});
      });
    }
  }
}

template <typename Word>
void expect_rests_coded_alike(unsigned low_bits) {
  constexpr unsigned kWidth = 8 * sizeof(Word);
  constexpr Word kLeast = 3;
  std::vector<Word> sizes(333);
  for (std::size_t i = 0; i < sizes.size(); ++i) {
    // Most are short, some are near the longest unary code, and a few have all bits.
    const unsigned bits = i % 29 == 0 ? kWidth : low_bits + (i % 7 == 0 ? 5 : 1);
    sizes[i] = static_cast<Word>(kLeast +
                                 (random_bits(low_bits, i) >> (65 - std::clamp(bits, 2U, kWidth))));
  }
  const Bytes bytes = stream_of(
      sizes.size(), [&](BitWriter& out) { write_rests<Word>(sizes, kLeast, low_bits, out); });
  EXPECT_EQ(bytes, stream_of(sizes.size(), [&](BitWriter& out) {
              for (const Word size : sizes) write_rest(size - kLeast, low_bits, kWidth, out);
            }));
  std::vector<Word> found(sizes.size());
  BitReader in = reader_of(bytes);
  EXPECT_GE(read_rests<Word>(in, low_bits, kLeast, found),
            std::uint64_t{std::ranges::max(sizes)} - kLeast);
  EXPECT_EQ(found, sizes) << low_bits;
  EXPECT_TRUE(in.at_exact_end());
}

TEST(DeltaRests, BatchesHaveTheBitsOfSingleRests) {
  testing::on_every_target([] {
    for (unsigned low_bits = 0; low_bits <= kMaxRestBits; ++low_bits) {
      expect_rests_coded_alike<std::uint8_t>(low_bits);
      expect_rests_coded_alike<std::uint16_t>(low_bits);
      expect_rests_coded_alike<std::uint32_t>(low_bits);
      expect_rests_coded_alike<std::uint64_t>(low_bits);
    }
  });
}

}  // namespace
}  // namespace gradwire::delta
