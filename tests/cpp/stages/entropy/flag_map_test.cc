// Flag maps are found by whole words. They have the bytes that a plain loop over the flags gives.

#include <gtest/gtest.h>

#include "stages/entropy/integer_array.h"
#include "support/flags_testing.h"
#include "support/targets_testing.h"

namespace gradwire::entropy {
namespace {

using gradwire::testing::Flags;

Bytes plain_bitmap(const Flags& flags) {
  Bytes packed((flags.size() + 7) / 8);
  for (std::size_t i = 0; i < flags.size(); ++i)
    packed[i / 8] |= static_cast<std::uint8_t>(flags[i] << i % 8);
  Bytes bytes{1};
  ByteWriter out(bytes);
  write_bytes(packed, out);
  return bytes;
}

struct PlainRuns {
  std::size_t count = 0;
  Bytes bytes{2};
};

PlainRuns plain_runs(const Flags& flags) {
  std::vector<std::int32_t> distances;
  std::vector<std::int32_t> lengths;
  std::int32_t gap = 0;
  for (std::size_t i = 0; i < flags.size(); ++i) {
    if (flags[i] == 0) {
      ++gap;
    } else if (i > 0 && flags[i - 1] != 0) {
      ++lengths.back();
    } else {
      distances.push_back(std::exchange(gap, 0));
      lengths.push_back(1);
    }
  }
  PlainRuns runs{.count = lengths.size()};
  ByteWriter out(runs.bytes);
  out.varint(runs.count);
  write_integers(distances, out);
  write_integers(lengths, out);
  return runs;
}

Flags flags_in(const Bytes& bytes, std::size_t n) {
  ByteReader in(bytes);
  Flags flags(n, 7);
  read_flags(in, flags, "test");
  EXPECT_EQ(in.left(), 0U);
  return flags;
}

TEST(FlagMap, HasTheBytesOfAPlainLoop) {
  std::vector<Flags> patterns = gradwire::testing::flag_patterns(7);
  for (const double change : {0.0, 0.002, 0.02, 0.05, 0.06, 0.5}) {
    std::mt19937_64 random(patterns.size());
    patterns.push_back(gradwire::testing::runs_around_words(65536, change, random));
  }
  gradwire::testing::on_every_target([&] {
    std::size_t as_runs = 0;
    for (const Flags& flags : patterns) {
      const Bytes bitmap = plain_bitmap(flags);
      const PlainRuns runs = plain_runs(flags);
      const bool runs_win =
          runs.count <= flags.size() / 24 + 8 && runs.bytes.size() < bitmap.size();
      as_runs += runs_win ? 1 : 0;
      Bytes written;
      ByteWriter out(written);
      write_flags(flags, out);
      ASSERT_EQ(written, runs_win ? runs.bytes : bitmap) << flags.size() << " flags";
      ASSERT_EQ(flags_in(bitmap, flags.size()), flags);
      ASSERT_EQ(flags_in(runs.bytes, flags.size()), flags);
    }
    EXPECT_GT(as_runs, 100U);
    EXPECT_LT(as_runs, patterns.size() - 100);
  });
}

}  // namespace
}  // namespace gradwire::entropy
