// What a pass over a tensor finds, whatever the number of threads and wherever a zero stands.

#include "lossless/scaled/survey.h"

#include <algorithm>
#include <cmath>
#include <random>

#include <gtest/gtest.h>

#include "lossless/scaled/log_means.h"

namespace gradwire::lossless {
namespace {

constexpr std::uint64_t kRows = 37, kColumns = 21;

/// bf16 words from 2^-7 to 2^8 whose lowest two bits are not in use; `zeros` are zero.
std::vector<std::uint16_t> some_words(const std::vector<std::size_t>& zeros) {
  std::vector<std::uint16_t> words(kRows * kColumns);
  for (std::size_t i = 0; i < words.size(); ++i)
    words[i] = static_cast<std::uint16_t>((i % 2) << 15 | (120 + i * i % 16) << 7 | i % 32 << 2);
  for (const std::size_t i : zeros) words[i] = 0;
  return words;
}

TensorView view_of(const std::vector<std::uint16_t>& words,
                   const std::vector<std::uint64_t>& shape) {
  return {
      DType::bf16,
      shape,
      {reinterpret_cast<const std::uint8_t*>(words.data()), words.size() * sizeof(std::uint16_t)}};
}

/// Of the magnitudes' upper twelve bits: log2 |x| in sixteenths.
std::int32_t log_of(std::uint16_t word) { return (word & 0x7fff) >> 3; }

TEST(Survey, CountsZerosWhereverTheyStand) {
  const std::vector<std::uint64_t> shape{kRows, kColumns};
  const std::size_t last = kRows * kColumns - 1;
  const std::vector<std::vector<std::size_t>> places{
      {0}, {last}, {kColumns - 1, kColumns}, {5 * kColumns + 3, 5 * kColumns + 9, last}};
  for (const std::vector<std::size_t>& zeros : places) {
    const std::vector<std::uint16_t> words = some_words(zeros);
    for (const int threads : {1, 2, 5}) {
      const Survey matrix = survey_matrix<std::uint16_t>(view_of(words, shape), kColumns, threads);
      EXPECT_EQ(matrix.zeros, zeros.size()) << "first at " << zeros[0] << ", threads " << threads;
      EXPECT_EQ(matrix.fraction_bits, 5u);
      const Survey tensor = survey_tensor<std::uint16_t>(view_of(words, shape), threads);
      EXPECT_EQ(tensor.zeros, zeros.size());
      EXPECT_EQ(tensor.fraction_bits, 5u);
    }
  }
}

TEST(Survey, MeansAreThoseOfRowsAndOfColumnsLessRows) {
  const std::vector<std::uint64_t> shape{kRows, kColumns};
  const std::vector<std::uint16_t> words = some_words({});
  for (const int threads : {1, 2, 5}) {
    const ScaleMeans means =
        survey_matrix<std::uint16_t>(view_of(words, shape), kColumns, threads).means;
    ASSERT_EQ(means.rows.size(), kRows);
    ASSERT_EQ(means.columns.size(), kColumns);
    for (std::size_t r = 0; r < kRows; ++r) {
      double sum = 0;
      for (std::size_t j = 0; j < kColumns; ++j) sum += log_of(words[r * kColumns + j]);
      EXPECT_EQ(means.rows[r], std::lround(sum / kColumns)) << "row " << r;
    }
    for (std::size_t j = 0; j < kColumns; ++j) {
      double sum = 0;
      for (std::size_t r = 0; r < kRows; ++r)
        sum += log_of(words[r * kColumns + j]) - means.rows[r];
      EXPECT_EQ(means.columns[j], std::lround(sum / kRows)) << "column " << j;
    }
  }
}

TEST(Survey, FindsDeadLinesWhereverTheirLastElementStands) {
  const std::vector<std::uint64_t> shape{kRows, kColumns};
  const auto is_in_dead_line = [](std::size_t i) {
    return (i / kColumns >= 10 && i / kColumns < 20) || i % kColumns < 4;
  };
  for (std::size_t spared = 0; spared < kRows * kColumns; ++spared) {
    std::vector<std::size_t> zeros;
    std::vector<std::uint8_t> row_dead(kRows, 1), column_dead(kColumns, 1);
    for (std::size_t i = 0; i < kRows * kColumns; ++i) {
      if (is_in_dead_line(i) && i != spared) {
        zeros.push_back(i);
      } else {
        row_dead[i / kColumns] = column_dead[i % kColumns] = 0;
      }
    }
    const std::vector<std::uint16_t> words = some_words(zeros);
    const TensorView tensor = view_of(words, shape);
    const int threads = spared % 2 == 0 ? 1 : 3;
    for (const Survey& survey : {survey_tensor<std::uint16_t>(tensor, threads),
                                 survey_matrix<std::uint16_t>(tensor, kColumns, threads)}) {
      predict::Grid grid;
      find_dead_lines<std::uint16_t>(tensor, kColumns, survey, threads, grid);
      ASSERT_EQ(grid.row_dead, row_dead) << spared;
      ASSERT_EQ(grid.column_dead, column_dead) << spared;
    }
  }
}

/// Magnitudes at both ends of the range take the fit's 16-bit differences closest to overflow.
TEST(Survey, ScalesBesideZerosAreThoseOfAPlainLoop) {
  const std::vector<std::uint64_t> shape{kRows, kColumns};
  std::mt19937_64 random(6);
  for (int turn = 0; turn < 50; ++turn) {
    std::vector<std::uint16_t> words(kRows * kColumns);
    for (std::uint16_t& word : words)
      word = random() % 8 != 0 ? 0 : random() % 2 == 0 ? 0x0001 : 0xffff;
    ScaleMeans expected{std::vector<std::int32_t>(kRows), std::vector<std::int32_t>(kColumns)};
    const auto balance = [&](std::vector<std::int32_t>& means, std::size_t stride,
                             const std::vector<std::int32_t>& others, std::size_t other_stride) {
      for (std::size_t a = 0; a < means.size(); ++a) {
        std::int64_t sum = 0, count = 0;
        for (std::size_t b = 0; b < others.size(); ++b) {
          const std::uint16_t word = words[a * stride + b * other_stride];
          sum += word != 0 ? log_of(word) - others[b] : 0;
          count += word != 0 ? 1 : 0;
        }
        means[a] = mean(sum, count);
      }
    };
    const int threads = 1 + turn % 3;
    Survey survey = survey_matrix<std::uint16_t>(view_of(words, shape), kColumns, threads);
    for (int sweep = 0; sweep < 2; ++sweep) {
      balance(expected.rows, kColumns, expected.columns, 1);
      balance(expected.columns, 1, expected.rows, kColumns);
      ASSERT_EQ(survey.means.rows, expected.rows) << sweep;
      ASSERT_EQ(survey.means.columns, expected.columns) << sweep;
      balance_scales<std::uint16_t>(view_of(words, shape), kColumns, threads, survey);
    }
  }
}

TEST(Survey, RandomSignsAreNotPredicted) {
  const std::vector<std::uint64_t> shape{512, 512};
  std::mt19937_64 random(7);
  std::vector<std::uint16_t> words(shape[0] * shape[1]);
  for (std::uint16_t& word : words) word = static_cast<std::uint16_t>(random() | 1U);
  predict::Grid grid;
  EXPECT_FALSE(fit_signs<std::uint16_t>(view_of(words, shape), shape[1], 0, 1, grid));
}

TEST(Survey, SignsAreFittedOnTheFewLiveRowsOfAnEmbedding) {
  const std::vector<std::uint64_t> shape{1024, 64};
  std::vector<std::uint16_t> words(shape[0] * shape[1]);
  predict::Grid grid;
  grid.row_dead.assign(shape[0], 1);
  const auto sign_at = [](std::size_t r, std::size_t j) { return (r / 32 + j / 3) % 2; };
  for (std::size_t r = 5; r < shape[0]; r += 32) {
    grid.row_dead[r] = 0;
    for (std::size_t j = 0; j < shape[1]; ++j)
      words[r * shape[1] + j] = static_cast<std::uint16_t>(sign_at(r, j) << 15U | 0x3F80U);
  }
  const auto zeros = static_cast<std::uint64_t>(std::ranges::count(words, 0));
  ASSERT_TRUE(fit_signs<std::uint16_t>(view_of(words, shape), shape[1], zeros, 1, grid));
  for (std::size_t r = 5; r < shape[0]; r += 32) {
    for (std::size_t j = 0; j < shape[1]; ++j)
      ASSERT_EQ(grid.row_signs[r] != grid.column_signs[j], sign_at(r, j) == 1) << r << ", " << j;
  }
}

}  // namespace
}  // namespace gradwire::lossless
