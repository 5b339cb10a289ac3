#include "lossless/scaled/survey.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <mutex>
#include <numeric>
#include <utility>

#include "base/simd/count_bytes.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/threads/parallel.h"
#include "lossless/chunk/chunk_encoder.h"
#include "lossless/scaled/log_means.h"
#include "lossless/scaled/row_reader.h"
#include "lossless/scaled/side_info.h"

namespace gradwire::lossless {
namespace {

/// Bytes that are fetched ahead: a CPU's own fetching ends with each page, which costs some 4 % of
/// the time that compressing takes.
constexpr std::size_t kAhead = 16384;

/// Dead flags cost about two bytes a run of lines; a few dead elements are cheaper as zeros.
void keep_if_worth(std::vector<std::uint8_t>& dead, std::uint64_t line) {
  std::uint64_t count = 0;
  std::uint64_t runs = 0;
  for (std::size_t i = 0; i < dead.size(); ++i) {
    count += dead[i];
    runs += dead[i] != 0 && (i == 0 || dead[i - 1] == 0);
  }
  if (count == 0 || count * line < 32 + 8 * runs) dead.clear();
}

/// What some of the elements have in common.
template <typename Word>
struct Found {
  std::uint64_t zeros = 0;
  Word bits = 0;  ///< that any of them has

  void add(const Word* words, std::size_t n) noexcept {
    Word some = 0, none = 0;  // a block has too few elements to fill it
    for (std::size_t i = 0; i < n; ++i) {
      some |= words[i];
      none = static_cast<Word>(none + (words[i] == 0));
    }
    bits |= some;
    zeros += none;
  }
};

template <typename Word>
void survey_range(const TensorView& tensor, std::uint64_t first, std::uint64_t last,
                  Found<Word>& found) {
  constexpr std::size_t kStep = 1024;
  std::vector<Word> buffer;
  for (std::uint64_t at = first; at < last; at += kStep) {
    const auto n = static_cast<std::size_t>(std::min<std::uint64_t>(last - at, kStep));
    const Word* words = load_words(tensor, at, n, buffer);
    fetch_ahead(words, n * sizeof(Word), kAhead);
    simd::dispatch([&] { found.add(words, n); });
  }
}

template <typename Word>
Survey survey_of(const TensorView& tensor, const std::vector<Found<Word>>& parts) {
  Survey survey;
  Word used = 0;
  for (const Found<Word>& part : parts) {
    survey.zeros += part.zeros;
    used |= part.bits;
  }
  const unsigned fraction = float_format(tensor.dtype).fraction_bits;
  const Word low = used & split::low_mask<Word>(fraction);
  if (low != 0) survey.fraction_bits = fraction - static_cast<unsigned>(std::countr_zero(low));
  return survey;
}

/// Sums of logarithms a row and a column, over rows that have no zero.
template <typename Word>
class DenseSums {
 public:
  DenseSums(const TensorView& tensor, std::size_t columns)
      : totals(columns, 0), read_(tensor, columns), sums_(columns, 0) {}

  /// Sets the means of rows `first` to last - 1 up to the first one that has a zero; returns it.
  std::size_t add_rows(std::size_t first, std::size_t last, FloatFormat format,
                       std::vector<std::int32_t>& means, Found<Word>& found) {
    std::size_t r = first;
    with_log<Word>(format, [&](auto log) {
      for (; r < last; ++r) {
        const std::int64_t sum = add_row(r, log, found);
        if (found.zeros > 0) return;
        means[r] = mean(sum, static_cast<std::int64_t>(totals.size()));
        if ((r - first) % kFlushRows == kFlushRows - 1 || r + 1 == last) flush();
      }
    });
    return r;
  }

  std::vector<std::int64_t> totals;  ///< of columns

 private:
  static constexpr std::size_t kFlushRows = 16;  // logarithms have 12 bits in 16-bit formats

  template <typename Log>
  std::int64_t add_row(std::size_t r, const Log& log, Found<Word>& found) {
    std::int64_t sum = 0;
    read_(r, [&](const Word* words, std::size_t column, std::size_t n) {
      Word* const out = sums_.data() + column;
      fetch_ahead(words, n * sizeof(Word), kAhead);
      std::uint32_t part = 0;
      Word some = 0, none = 0;
      for (std::size_t j = 0; j < n; ++j) {
        const Word value = log(words[j]);
        out[j] = static_cast<Word>(out[j] + value);
        part += static_cast<std::uint32_t>(value);
        some |= words[j];
        none = static_cast<Word>(none + (words[j] == 0));
      }
      sum += part;
      found.bits |= some;
      found.zeros += none;
    });
    return sum;
  }

  void flush() {
    for (std::size_t j = 0; j < sums_.size(); ++j) totals[j] += static_cast<std::int64_t>(sums_[j]);
    std::fill(sums_.begin(), sums_.end(), Word{0});
  }

  RowReader<Word> read_;
  std::vector<Word> sums_;
};

/// Flags the columns in which row r has an element that is not zero.
template <typename Word>
void note_live(std::uint64_t r, RowReader<Word>& read, std::uint8_t* column_live) {
  read(r, [&](const Word* __restrict words, std::size_t column, std::size_t n) {
    std::uint8_t* __restrict const live = column_live + column;
    for (std::size_t j = 0; j < n; ++j) live[j] |= static_cast<std::uint8_t>(words[j] != 0);
  });
}

/// Returns whether row r has an element that is not zero, and stops soon after the first.
template <typename Word>
bool is_live_row(const TensorView& tensor, std::uint64_t r, std::uint64_t columns) {
  const ByteSpan row = tensor.data.subspan(r * columns * sizeof(Word), columns * sizeof(Word));
  return load<Word>(row.data()) != 0 || !is_constant(row, sizeof(Word));
}

/// Flags the dead ones among rows `first` to last - 1, and returns the columns that are live there.
/// The columns need no further look once all are live, as they soon are in most tensors.
template <typename Word>
Bytes find_dead_rows(const TensorView& tensor, std::size_t first, std::size_t last,
                     predict::Grid& grid) {
  const std::size_t columns = grid.column_dead.size();
  Bytes column_live(columns, 0);
  RowReader<Word> read(tensor, columns);
  auto unseen = column_live.begin();
  for (std::size_t r = first; r < last; ++r) {
    grid.row_dead[r] = !is_live_row<Word>(tensor, r, columns);
    if (grid.row_dead[r] != 0 || unseen == column_live.end()) continue;
    simd::dispatch([&] { note_live(r, read, column_live.data()); });
    unseen = std::find(unseen, column_live.end(), 0);
  }
  return column_live;
}

}  // namespace

template <typename Word>
Survey survey_tensor(const TensorView& tensor, int threads) {
  std::vector<Found<Word>> found(static_cast<std::size_t>(std::max(threads, 1)));
  parallel_parts(tensor.data.size() / sizeof(Word), threads,
                 [&](std::size_t first, std::size_t last, std::size_t part) {
                   survey_range(tensor, first, last, found[part]);
                 });
  return survey_of(tensor, found);
}

template <typename Word>
Survey survey_matrix(const TensorView& tensor, std::uint64_t columns, int threads) {
  const auto width = static_cast<std::size_t>(columns);
  const auto parts = static_cast<std::size_t>(std::max(threads, 1));
  ScaleMeans means;
  means.rows.resize(static_cast<std::size_t>(row_count(tensor, columns)));
  means.columns.resize(width);
  std::vector<Found<Word>> found(parts);
  std::vector<std::vector<std::int64_t>> totals(parts);
  parallel_parts(
      means.rows.size(), threads, [&](std::size_t first, std::size_t last, std::size_t part) {
        DenseSums<Word> sums(tensor, width);
        const std::size_t end = simd::dispatch([&] {
          return sums.add_rows(first, last, float_format(tensor.dtype), means.rows, found[part]);
        });
        if (end < last) survey_range(tensor, (end + 1) * columns, last * columns, found[part]);
        totals[part] = std::move(sums.totals);
      });
  Survey survey = survey_of(tensor, found);
  if (survey.zeros > 0) return survey;
  const std::int64_t all_rows =
      std::accumulate(means.rows.begin(), means.rows.end(), std::int64_t{0});
  for (std::size_t j = 0; j < width; ++j) {
    std::int64_t total = -all_rows;
    for (const std::vector<std::int64_t>& part : totals) total += part[j];
    means.columns[j] = mean(total, static_cast<std::int64_t>(means.rows.size()));
  }
  survey.means = std::move(means);
  return survey;
}

template <typename Word>
void find_dead_lines(const TensorView& tensor, std::uint64_t columns, int threads,
                     predict::Grid& grid) {
  const std::uint64_t rows = row_count(tensor, columns);
  if (rows < 2 || rows + columns > side_limit(rows * columns)) return;
  grid.row_dead.assign(static_cast<std::size_t>(rows), 0);
  grid.column_dead.assign(static_cast<std::size_t>(columns), 1);
  std::mutex joining;
  parallel_parts(grid.row_dead.size(), threads,
                 [&](std::size_t first, std::size_t last, std::size_t) {
                   const Bytes column_live = find_dead_rows<Word>(tensor, first, last, grid);
                   const std::lock_guard lock(joining);
                   for (std::size_t j = 0; j < column_live.size(); ++j)
                     if (column_live[j] != 0) grid.column_dead[j] = 0;
                 });
  keep_if_worth(grid.row_dead, columns);
  keep_if_worth(grid.column_dead, rows);
}

std::uint64_t scattered_zeros(const predict::Grid& dead, const frame::TensorHeader& header,
                              std::uint64_t zeros) {
  const auto lines = [](const std::vector<std::uint8_t>& flags) {
    return count_byte(flags.data(), flags.size(), 1);
  };
  const std::uint64_t columns = header.scaled.columns, rows = lines(dead.row_dead);
  return zeros - rows * columns - lines(dead.column_dead) * (header.elements / columns - rows);
}

#define GRADWIRE_SURVEY(Word)                                                 \
  template Survey survey_tensor<Word>(const TensorView&, int);                \
  template Survey survey_matrix<Word>(const TensorView&, std::uint64_t, int); \
  template void find_dead_lines<Word>(const TensorView&, std::uint64_t, int, predict::Grid&);

GRADWIRE_SURVEY(std::uint16_t)
GRADWIRE_SURVEY(std::uint32_t)
GRADWIRE_SURVEY(std::uint64_t)
#undef GRADWIRE_SURVEY

}  // namespace gradwire::lossless
