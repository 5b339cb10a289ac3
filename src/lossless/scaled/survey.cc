#include "lossless/scaled/survey.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <mutex>
#include <numeric>
#include <optional>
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

/// Bytes of a matrix that are fetched ahead: a CPU's own fetching ends with each page, which costs
/// some 4 % of the time that compressing takes.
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
    simd::dispatch([&] { found.add(words, n); });
  }
}

template <typename Word>
void note_found(const TensorView& tensor, const std::vector<Found<Word>>& parts, Survey& survey) {
  Word used = 0;
  for (const Found<Word>& part : parts) {
    survey.zeros += part.zeros;
    used |= part.bits;
  }
  const unsigned fraction = float_format(tensor.dtype).fraction_bits;
  const Word low = used & split::low_mask<Word>(fraction);
  if (low != 0) survey.fraction_bits = fraction - static_cast<unsigned>(std::countr_zero(low));
}

/// Returns whether row r has an element that is not zero, and stops soon after the first.
template <typename Word>
bool is_live_row(const TensorView& tensor, std::uint64_t r, std::uint64_t columns) {
  const ByteSpan row = tensor.data.subspan(r * columns * sizeof(Word), columns * sizeof(Word));
  return load<Word>(row.data()) != 0 || !is_constant(row, sizeof(Word));
}

/// Sums the logarithms of the nonzero elements of some rows, by row and by column.
template <typename Word>
class LogSums {
 public:
  LogSums(const TensorView& tensor, std::size_t columns)
      : totals_(columns, 0),
        zeros_(columns, 0),
        tensor_(&tensor),
        read_(tensor, columns),
        sums_(columns, 0),
        new_zeros_(columns, 0) {}

  /// Sets the means of rows `first` to last - 1, and flags the dead ones.
  void add_rows(std::size_t first, std::size_t last, Survey& survey, Found<Word>& found) {
    const std::size_t columns = totals_.size();
    with_log<Word>(float_format(tensor_->dtype), [&](auto log) {
      for (std::size_t r = first; r < last; ++r) {
        if (!is_live_row<Word>(*tensor_, r, columns)) {
          survey.dead.row_dead[r] = 1;
          found.zeros += columns;
          continue;
        }
        const std::uint64_t before = found.zeros;
        const std::int64_t sum = add_row(r, log, found);
        const std::uint64_t in_row = found.zeros - before;
        survey.means.rows[r] = mean(sum, static_cast<std::int64_t>(columns - in_row));
        if (in_row > 0) add_zeros(r, static_cast<Word>(survey.means.rows[r]));
        if (++live_rows_ % kFlushRows == 0) flush(sums_, totals_);
      }
    });
    flush(sums_, totals_);
    flush(new_zeros_, zeros_);
  }

  void add(const LogSums& other) {
    std::ranges::transform(totals_, other.totals_, totals_.begin(), std::plus<>());
    std::ranges::transform(zeros_, other.zeros_, zeros_.begin(), std::plus<>());
    live_rows_ += other.live_rows_;
  }

  /// Sets the means of the columns and flags the dead ones, once all rows have been added.
  void finish_columns(Survey& survey) const {
    const std::int64_t all_rows =
        std::accumulate(survey.means.rows.begin(), survey.means.rows.end(), std::int64_t{0});
    survey.means.columns.resize(totals_.size());
    survey.dead.column_dead.resize(totals_.size());
    for (std::size_t j = 0; j < totals_.size(); ++j) {
      survey.means.columns[j] = mean(totals_[j] - all_rows, live_rows_ - zeros_[j]);
      survey.dead.column_dead[j] = zeros_[j] == live_rows_ ? 1 : 0;
    }
  }

 private:
  static constexpr std::int64_t kFlushRows = 16;  // logarithms have 12 bits in 16-bit formats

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

  void add_zeros(std::size_t r, Word row_mean) {
    read_(r, [&](const Word* __restrict words, std::size_t column, std::size_t n) {
      Word* __restrict const sums = &sums_[column];
      Word* __restrict const counts = &new_zeros_[column];
      for (std::size_t j = 0; j < n; ++j) {
        const Word is_zero = words[j] == 0 ? static_cast<Word>(~Word{0}) : Word{0};
        sums[j] = static_cast<Word>(sums[j] + (is_zero & row_mean));
        counts[j] = static_cast<Word>(counts[j] - is_zero);
      }
    });
    if (++rows_with_zeros_ % UINT16_MAX == 0) flush(new_zeros_, zeros_);
  }

  static void flush(std::vector<Word>& recent, std::vector<std::int64_t>& all) {
    for (std::size_t j = 0; j < recent.size(); ++j) all[j] += static_cast<std::int64_t>(recent[j]);
    std::ranges::fill(recent, Word{0});
  }

  /// These are by column, over the live rows. A zero adds the mean of its row to the total.
  std::vector<std::int64_t> totals_, zeros_;
  std::int64_t live_rows_ = 0;
  const TensorView* tensor_;
  RowReader<Word> read_;
  std::vector<Word> sums_, new_zeros_;
  std::uint64_t rows_with_zeros_ = 0;
};

/// Flags the columns in which row r has an element that is not zero.
template <typename Word>
void note_live(std::uint64_t r, RowReader<Word>& read, std::uint8_t* column_live) {
  read(r, [&](const Word* __restrict words, std::size_t column, std::size_t n) {
    std::uint8_t* __restrict const live = column_live + column;
    for (std::size_t j = 0; j < n; ++j) live[j] |= static_cast<std::uint8_t>(words[j] != 0);
  });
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
  Survey survey;
  note_found(tensor, found, survey);
  return survey;
}

template <typename Word>
Survey survey_matrix(const TensorView& tensor, std::uint64_t columns, int threads) {
  const auto width = static_cast<std::size_t>(columns);
  const auto rows = static_cast<std::size_t>(row_count(tensor, columns));
  Survey survey;
  survey.means.rows.resize(rows);
  survey.dead.row_dead.resize(rows);
  std::vector<Found<Word>> found(static_cast<std::size_t>(std::max(threads, 1)));
  std::optional<LogSums<Word>> all;
  std::mutex joining;
  parallel_parts(rows, threads, [&](std::size_t first, std::size_t last, std::size_t part) {
    LogSums<Word> sums(tensor, width);
    simd::dispatch([&] { sums.add_rows(first, last, survey, found[part]); });
    const std::scoped_lock lock(joining);
    all ? all->add(sums) : void(all.emplace(std::move(sums)));
  });
  note_found(tensor, found, survey);
  all->finish_columns(survey);
  keep_if_worth(survey.dead.row_dead, columns);
  keep_if_worth(survey.dead.column_dead, rows);
  return survey;
}

template <typename Word>
void find_dead_lines(const TensorView& tensor, std::uint64_t columns, const Survey& survey,
                     int threads, predict::Grid& grid) {
  const std::uint64_t rows = row_count(tensor, columns);
  if (rows < 2 || rows + columns > side_limit(rows * columns)) return;
  if (!survey.means.rows.empty()) {
    grid.row_dead = survey.dead.row_dead;
    grid.column_dead = survey.dead.column_dead;
    return;
  }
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

std::uint64_t scattered_zeros(const predict::Grid& dead, std::uint64_t rows, std::uint64_t columns,
                              std::uint64_t zeros) {
  const auto lines = [](const std::vector<std::uint8_t>& flags) {
    return count_byte(flags.data(), flags.size(), 1);
  };
  const std::uint64_t dead_rows = lines(dead.row_dead);
  return zeros - dead_rows * columns - lines(dead.column_dead) * (rows - dead_rows);
}

#define GRADWIRE_SURVEY(Word)                                                               \
  template Survey survey_tensor<Word>(const TensorView&, int);                              \
  template Survey survey_matrix<Word>(const TensorView&, std::uint64_t, int);               \
  template void find_dead_lines<Word>(const TensorView&, std::uint64_t, const Survey&, int, \
                                      predict::Grid&);

GRADWIRE_SURVEY(std::uint16_t)
GRADWIRE_SURVEY(std::uint32_t)
GRADWIRE_SURVEY(std::uint64_t)
#undef GRADWIRE_SURVEY

}  // namespace gradwire::lossless
