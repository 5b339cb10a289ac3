#include "stages/split/records.h"

#include <memory>
#include <random>
#include <tuple>

#include <gtest/gtest.h>

#include "support/targets_testing.h"

namespace gradwire::split {
namespace {

template <typename Word>
std::vector<Word> random_records(std::size_t n, unsigned q, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  std::vector<Word> records(n);
  for (Word& record : records) {
    record = static_cast<Word>(q == 0 ? 0 : random() >> (64 - q));
    // Many low bits of zero, so that every count occurs.
    if (random() % 2 == 0 && q > 0) {
      record = static_cast<Word>(record >> (random() % q) << (random() % q));
      record = static_cast<Word>(record & ((std::uint64_t{1} << q) - 1));
    }
  }
  return records;
}

/// docs/spec/format.md 3.5, bit by bit.
template <typename Word>
Bytes naive_pack(const std::vector<Word>& records, unsigned q) {
  Bytes bytes;
  for (unsigned plane = 0; plane < q / 8; ++plane) {
    for (const Word record : records)
      bytes.push_back(static_cast<std::uint8_t>(record >> 8 * plane));
  }
  const std::size_t start = bytes.size();
  bytes.resize(start + (records.size() * (q % 8) + 7) / 8);
  std::size_t bit = 0;
  for (const Word record : records) {
    for (unsigned b = q / 8 * 8; b < q; ++b, ++bit) {
      const auto set =
          static_cast<std::uint8_t>((static_cast<std::uint64_t>(record) >> b & 1) << (bit & 7));
      bytes[start + bit / 8] = static_cast<std::uint8_t>(bytes[start + bit / 8] | set);
    }
  }
  return bytes;
}

template <typename Word>
void expect_packs(std::size_t n, unsigned q) {
  SCOPED_TRACE(::testing::Message() << n << " records of " << q << " bits");
  const auto records = random_records<Word>(n, q, n * 64 + q);
  Bytes bytes(record_room(n, q), 0xA5);
  pack_records(records.data(), n, q, bytes.data());
  bytes.resize(record_bytes(n, q));
  ASSERT_EQ(bytes, naive_pack(records, q));
  Bytes readable(bytes.size() + 8, 0x5A);
  std::copy(bytes.begin(), bytes.end(), readable.begin());
  std::vector<Word> back(n, static_cast<Word>(~Word{0}));
  unpack_records(readable.data(), n, q, back.data());
  ASSERT_EQ(back, records);
}

constexpr std::size_t kSizes[] = {0, 1, 2, 7, 8, 9, 15, 16, 17, 31, 32, 33, 63, 64, 65, 255, 1000};

TEST(Records, SmallestExample) {
  // Two records of 11 bits: low bytes CD and 34, then 3 bits each, 010 and 101: 00'101'010.
  const std::vector<std::uint32_t> records{0x2CD, 0x534};
  Bytes bytes(record_room(2, 11));
  pack_records(records.data(), 2, 11, bytes.data());
  ASSERT_EQ(record_bytes(2, 11), 3u);
  bytes.resize(3);
  EXPECT_EQ(bytes, (Bytes{0xCD, 0x34, 0x2A}));
}

TEST(Records, EveryWidthRoundTripsAtEverySize) {
  for (const std::size_t n : kSizes) {
    for (unsigned q = 0; q <= 11; ++q) expect_packs<std::uint16_t>(n, q);
    for (unsigned q = 0; q <= 24; ++q) expect_packs<std::uint32_t>(n, q);
    for (unsigned q = 0; q <= 53; ++q) expect_packs<std::uint64_t>(n, q);
  }
}

TEST(Counted, SmallestExample) {
  // Eight bits, lo = 2. 1011'0000 has 4 significant bits: count 2, the bits 101 above its last one.
  const CountShape shape{8, 2};
  EXPECT_EQ(significant_bits(0b10110000, 8), 4u);
  EXPECT_EQ(count_of(0b10110000, shape), 2u);
  EXPECT_EQ(open_bits(2, shape), 3u);
  EXPECT_EQ(count_of(0, shape), 0u);
  EXPECT_EQ(count_of(0b01000000, shape), 0u);  // u = 2
  EXPECT_EQ(count_of(1, shape), 6u);           // u = 8
  EXPECT_EQ(count_of(1, CountShape{23, 2}), 15u);
  Bytes bytes(16);
  BitWriter out(bytes.data());
  EXPECT_EQ(put_counted(0b10110000, CountCode(shape), out), 2u);
  EXPECT_EQ(out.finish(), 1u);
  EXPECT_EQ(bytes[0], 0b101);
}

template <typename Word>
Bytes put_one_by_one(const std::vector<Word>& records, CountShape shape, bool has_sign) {
  Bytes bytes(records.size() * 8 + 16);
  BitWriter out(bytes.data());
  const CountCode code(shape);
  for (const Word record : records) {
    if (has_sign) out.put(record & 1u, 1);
    put_counted(std::uint64_t{record} >> has_sign, code, out);
  }
  bytes.resize(out.finish());
  return bytes;
}

template <typename Word>
void expect_counted(CountShape shape, bool has_sign) {
  SCOPED_TRACE(::testing::Message() << shape.rest << " bits from " << shape.lo);
  const std::size_t n = 500;
  const unsigned q = shape.rest + has_sign;
  const auto records = random_records<Word>(n, q, shape.rest * 64 + shape.lo);
  Bytes room(n * 8 + 16);
  std::vector<std::uint8_t> counts(n);
  // Those of one byte are cut from f16. The bits around a record's are set.
  using Whole = std::conditional_t<sizeof(Word) == 4, std::uint32_t, std::uint16_t>;
  constexpr Whole kSign = Whole{1} << (8 * sizeof(Whole) - 1);
  const unsigned dropped = (sizeof(Whole) == 4 ? 23 : 10) - shape.rest;
  const unsigned around = (kSign - 1U) & ~(((1U << shape.rest) - 1) << dropped);
  std::vector<Whole> words;
  for (const unsigned record : records)
    words.push_back(
        static_cast<Whole>((record & 1U) * kSign | around | record >> has_sign << dropped));
  const std::size_t size =
      pack_counted<Whole>(words, {shape, dropped, has_sign, false}, counts.data(), room.data());
  std::size_t bits = 0;
  for (std::size_t i = 0; i < n; ++i) {
    ASSERT_LT(counts[i], kCountAlphabet);
    bits += open_bits(counts[i], shape) + has_sign;
  }
  ASSERT_EQ(size, (bits + 7) / 8);
  ASSERT_EQ(Bytes(room.data(), room.data() + size), put_one_by_one(records, shape, has_sign));
  Bytes bytes(room.begin(), room.begin() + static_cast<std::ptrdiff_t>(size + kBitSlack));
  std::fill_n(bytes.end() - kBitSlack, kBitSlack, std::uint8_t{0xA5});
  SlackBitReader in(ByteSpan(bytes).first(size));
  std::vector<Word> back(n);
  ASSERT_TRUE(unpack_counted(in, counts.data(), n, shape, has_sign, back.data()));
  EXPECT_TRUE(in.at_exact_end());
  EXPECT_EQ(back, records);
}

template <typename Word>
void expect_all_counted(unsigned most_bits, bool has_sign) {
  for (unsigned rest = 1; rest <= most_bits; ++rest) {
    for (unsigned lo = 0; lo <= rest; ++lo) expect_counted<Word>({rest, lo}, has_sign);
  }
}

TEST(Counted, EveryShapeRoundTrips) {
  testing::on_every_target([] {
    for (const bool has_sign : {false, true}) {
      expect_all_counted<std::uint32_t>(23, has_sign);
      expect_all_counted<std::uint16_t>(10, has_sign);
      expect_all_counted<std::uint8_t>(7, has_sign);
    }
  });
}

TEST(Counted, SkippedZerosHaveNoBitsAndCountZero) {
  std::mt19937_64 random(4);
  testing::on_every_target([&] {
    for (int trial = 0; trial < 400; ++trial) {
      const unsigned rest = 1 + static_cast<unsigned>(random() % 23);
      const CountShape shape{rest, static_cast<unsigned>(random() % (rest + 1))};
      std::vector<std::uint32_t> words(random() % 1200);
      std::vector<std::uint32_t> records;
      Bytes expected_counts;
      for (std::uint32_t& word : words) {
        // The sign alone is no zero.
        word = random() % 3 == 0 ? 0 : static_cast<std::uint32_t>(random() << random() % 32);
        const std::uint32_t g = (word & 0x7FFFFFU) >> (23 - rest);
        expected_counts.push_back(static_cast<std::uint8_t>(count_of(g, shape)));
        if (word != 0) records.push_back(trial % 2 == 0 ? g << 1U | word >> 31U : g);
      }
      Bytes counts(words.size());
      Bytes bits(record_room(words.size(), rest + 1));
      bits.resize(pack_counted<std::uint32_t>(words, {shape, 23 - rest, trial % 2 == 0, true},
                                              counts.data(), bits.data()));
      ASSERT_EQ(counts, expected_counts) << trial;
      ASSERT_EQ(bits, put_one_by_one(records, shape, trial % 2 == 0)) << trial;
    }
  });
}

TEST(Counted, AnyCountsAndBitsAreReadAlikeOnEveryTarget) {
  std::mt19937_64 random(5);
  for (int trial = 0; trial < 2000; ++trial) {
    const unsigned rest = 1 + static_cast<unsigned>(random() % 23);
    const CountShape shape{rest, static_cast<unsigned>(random() % (rest + 1))};
    std::vector<std::uint8_t> counts(random() % 200);
    for (std::uint8_t& count : counts) count = static_cast<std::uint8_t>(random() % 16);
    const std::size_t size = random() % 400;
    const auto bytes = std::make_unique<std::uint8_t[]>(size + kBitSlack);  // no room behind them
    for (std::size_t i = 0; i < size + kBitSlack; ++i)
      bytes[i] = static_cast<std::uint8_t>(random());
    testing::same_on_every_target([&] {
      SlackBitReader in(ByteSpan(bytes.get(), size));
      std::vector<std::uint32_t> records(counts.size());
      const bool sound =
          unpack_counted(in, counts.data(), counts.size(), shape, trial % 2 == 0, records.data());
      return std::tuple(sound, in.window(), records);
    });
  }
}

TEST(Counted, CountsThatAskForMoreBitsThanThereAreAreRefused) {
  for (unsigned rest = 1; rest <= 23; ++rest) {
    for (unsigned lo = 0; lo <= rest; ++lo) {
      for (unsigned v = 0; v < kCountAlphabet; ++v) {
        const Bytes bytes(16);
        SlackBitReader in(ByteSpan(bytes).first(8));
        std::uint64_t g = 0;
        const bool sound = v == 0 || v == 15 || lo + v <= rest;
        EXPECT_EQ(get_counted(v, CountCode({rest, lo}), in, g), sound)
            << rest << " " << lo << " " << v;
      }
    }
  }
}

}  // namespace
}  // namespace gradwire::split
