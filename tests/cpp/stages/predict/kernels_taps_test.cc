// Taps that are fitted, written and read.

#include "gradwire/error.h"
#include "stages/predict/conv/kernels_fit.h"
#include "support/kernels_testing.h"
#include "support/trials_testing.h"

namespace gradwire::predict::kernels_testing {
namespace {

template <typename Word>
void check_fit(DType dtype) {
  Maker<Word> make(dtype, 31);
  for (int trial = 0; trial < gradwire::testing::trials(100); ++trial) {
    Case<Word> c = make.draw(1 + make.below(60));
    const Taps fitted = fit_taps(dtype, c.parameters, c.words.data(), c.words.size());
    for (unsigned effort = 0; effort <= 3; ++effort) {
      c.taps = with_effort(fitted, effort);
      KernelScratch<Word> scratch;
      turn_kernels(c.parameters, c.words.data(), c.words.size(), scratch);
      fit_kernel_scales(dtype, c.parameters, c.taps, scratch, c.scales);
      ASSERT_NO_FATAL_FAILURE(expect_inverse(c)) << "trial " << trial;
      Bytes bytes;
      ByteWriter out(bytes);
      write_taps(c.taps, out);
      ByteReader in(bytes);
      const Taps back = read_taps(in, static_cast<unsigned>(c.parameters.taps));
      ASSERT_EQ(back.base, c.taps.base);
      ASSERT_EQ(back.effort, effort);
      for (std::size_t t = 0; t < c.parameters.taps; ++t) {
        ASSERT_EQ(back.taps[t].h, c.taps.taps[t].h);
        ASSERT_EQ(back.taps[t].tau, c.taps.taps[t].tau);
        ASSERT_EQ(back.taps[t].coefficients, c.taps.taps[t].coefficients);
      }
    }
  }
}

TEST(Kernels, FittedTapsAreWithinTheFormatWhateverTheData) {
  check_fit<std::uint16_t>(DType::bf16);
  check_fit<std::uint16_t>(DType::f16);
  check_fit<std::uint32_t>(DType::f32);
}

TEST(Kernels, ZeroKernelsDoNotChangeTheFit) {
  Maker<std::uint16_t> make(DType::bf16, 5);
  KernelParameters p;
  p.taps = 3;
  std::vector<std::uint16_t> words;
  for (std::size_t k = 0; k < 200; ++k) {
    const auto fraction = static_cast<std::uint16_t>(make.below(128));
    for (std::uint16_t t = 0; t < 3; ++t)
      words.push_back(static_cast<std::uint16_t>((118 + t) << 7 | fraction));
  }
  const Taps dense = fit_taps(DType::bf16, p, words.data(), words.size());
  words.resize(2 * words.size(), 0);
  const Taps sparse = fit_taps(DType::bf16, p, words.data(), words.size());
  EXPECT_NE(dense.taps[2].coefficients, (std::vector<std::int16_t>{0, 0}));
  for (std::size_t t = 0; t < 3; ++t)
    EXPECT_EQ(sparse.taps[t].coefficients, dense.taps[t].coefficients);
}

TEST(Kernels, TapsBeyondTheirRangesAreRefused) {
  const auto refused = [](const Taps& taps) {
    Bytes bytes;
    ByteWriter out(bytes);
    write_taps(taps, out);
    ByteReader in(bytes);
    try {
      read_taps(in, static_cast<unsigned>(taps.taps.size()));
    } catch (const Error& error) {
      return error.kind() == ErrorKind::corrupt;
    }
    return false;
  };
  const Taps good{1, 127, {{1, 120, {}}, {24, -65536, {32767}}}};
  EXPECT_FALSE(refused(good));
  for (const unsigned h : {0u, 25u, 255u}) {
    Taps bad = good;
    bad.taps[1].h = h;
    EXPECT_TRUE(refused(bad)) << h;
  }
  for (const std::int32_t value : {65537, -65537}) {
    Taps bad = good;
    bad.base = value;
    EXPECT_TRUE(refused(bad));
    bad = good;
    bad.taps[0].tau = value;
    EXPECT_TRUE(refused(bad));
  }
  Taps bad = good;
  bad.effort = 4;
  EXPECT_TRUE(refused(bad));
  bad = good;
  bad.taps.push_back({1, 0, {-32768, -32768}});  // 65536
  EXPECT_TRUE(refused(bad));
  bad.taps.back().coefficients = {-32768, 32767};  // 65535
  EXPECT_FALSE(refused(bad));
}

}  // namespace
}  // namespace gradwire::predict::kernels_testing
