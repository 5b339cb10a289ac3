// Scales of rows and columns of a tensor with zeros: what is not zero is balanced in a second
// sweep.

#include <algorithm>
#include <utility>

#include "base/simd/simd.h"
#include "base/threads/parallel.h"
#include "lossless/scaled/log_means.h"
#include "lossless/scaled/row_reader.h"
#include "lossless/scaled/survey.h"

namespace gradwire::lossless {
namespace {

std::int32_t rounded_shift(std::int64_t value, unsigned shift) noexcept {
  return static_cast<std::int32_t>((value + (std::int64_t{1} << shift >> 1)) >> shift);
}

/// Means of the elements that are not zero, of rows given the columns and the other way round.
template <typename Word>
class SparseFit {
 public:
  /// It goes on from the survey's means.
  SparseFit(const TensorView& tensor, std::uint64_t columns, Survey& survey, int threads)
      : means(survey.means),
        tensor_(tensor),
        dead_(survey.dead),
        threads_(threads),
        column_means_(means.columns.begin(), means.columns.end()) {
    for (int part = 0; part < std::max(threads, 1); ++part) parts_.emplace_back(tensor, columns);
  }

  void sweep() {
    parallel_parts(means.rows.size(), threads_,
                   [&](std::size_t first, std::size_t last, std::size_t part) {
                     simd::dispatch([&] { sweep_rows(first, last, parts_[part]); });
                   });
    for (std::size_t j = 0; j < means.columns.size(); ++j) {
      std::int64_t total = 0, count = 0;
      for (const Part& part : parts_) {
        total += part.totals[j];
        count += part.counts[j];
      }
      means.columns[j] = mean(total, count);
      column_means_[j] = static_cast<Lane>(means.columns[j]);
    }
  }

  ScaleMeans& means;

 private:
  static constexpr std::size_t kFlushRows = 16384;  ///< as many fit in 32 bits

  /// Except in f64, a logarithm has at most 12 bits. Each sweep can widen the range of the means by
  /// as much, so the differences of two sweeps fit 16 bits.
  using Lane = std::conditional_t<sizeof(Word) == 8, std::int32_t, std::int16_t>;

  /// What some of the rows add to the means of columns.
  struct Part {
    Part(const TensorView& tensor, std::uint64_t columns)
        : read(tensor, columns),
          logs(columns),
          is_nonzero(columns),
          sums(columns),
          counts(columns) {}
    void flush() {
      for (std::size_t j = 0; j < sums.size(); ++j) {
        totals[j] += sums[j];
        sums[j] = 0;
      }
    }
    RowReader<Word> read;
    std::vector<Lane> logs, is_nonzero;  ///< These are of the current row.
    std::vector<std::int32_t> sums, counts;
    std::vector<std::int64_t> totals;
  };

  void sweep_rows(std::size_t first, std::size_t last, Part& part) {
    part.totals.assign(part.sums.size(), 0);
    with_log<Word>(float_format(tensor_.dtype), [&](auto log) {
      for (std::size_t r = first; r < last; ++r) {
        if (!dead_.is_dead_row(r)) fit_row(r, log, part);
        if ((r - first) % kFlushRows == kFlushRows - 1) part.flush();
      }
    });
    part.flush();
  }

  template <typename Log>
  void fit_row(std::size_t r, const Log& log, Part& part) {
    std::int64_t sum = 0;
    std::int64_t count = 0;
    part.read(r, [&](const Word* __restrict words, std::size_t column, std::size_t n) {
      const Lane* __restrict const column_means = &column_means_[column];
      Lane* __restrict const logs = &part.logs[column];
      Lane* __restrict const is_nonzero = &part.is_nonzero[column];
      std::int32_t some = 0;
      Lane live = 0;
      for (std::size_t j = 0; j < n; ++j) {
        logs[j] = static_cast<Lane>(log(words[j]));
        is_nonzero[j] = words[j] != 0;
      }
      for (std::size_t j = 0; j < n; ++j) {
        some += static_cast<Lane>(logs[j] - column_means[j]) * is_nonzero[j];
        live = static_cast<Lane>(live + is_nonzero[j]);
      }
      sum += some;
      count += live;
    });
    means.rows[r] = mean(sum, count);
    if (count > 0) add_to_columns(static_cast<Lane>(means.rows[r]), part);
  }

  void add_to_columns(Lane row_mean, Part& part) const {
    const std::size_t n = part.sums.size();
    for (std::size_t j = 0; j < n; ++j)
      part.sums[j] +=
          static_cast<Lane>(static_cast<Lane>(part.logs[j] - row_mean) * part.is_nonzero[j]);
    for (std::size_t j = 0; j < n; ++j) part.counts[j] += part.is_nonzero[j];
  }

  const TensorView& tensor_;
  const predict::Grid& dead_;
  int threads_;
  std::vector<Lane> column_means_;
  std::vector<Part> parts_;
};

}  // namespace

template <typename Word>
void balance_scales(const TensorView& tensor, std::uint64_t columns, int threads, Survey& survey) {
  constexpr std::uint64_t kFew = 16;  // a tensor with fewer is all but balanced by its survey
  if (std::exchange(survey.is_balanced, true)) return;
  if (survey.means.rows.empty()) {
    Survey matrix = survey_matrix<Word>(tensor, columns, threads);
    survey.means = std::move(matrix.means);
    survey.dead = std::move(matrix.dead);
  }
  const std::uint64_t rows = survey.means.rows.size();
  const std::uint64_t nonzero = rows * columns - survey.zeros;
  if (scattered_zeros(survey.dead, rows, columns, survey.zeros) <= nonzero / kFew) return;
  SparseFit<Word>(tensor, columns, survey, threads).sweep();
}

void quantise_scales(const ScaleMeans& means, unsigned units_log2, predict::Grid& grid) {
  const auto quantise = [&](const std::vector<std::int32_t>& values,
                            std::vector<std::int16_t>& scales) {
    scales.resize(values.size());
    std::transform(values.begin(), values.end(), scales.begin(), [&](std::int32_t value) {
      return static_cast<std::int16_t>(rounded_shift(value, units_log2));
    });
  };
  quantise(means.rows, grid.row_scales);
  quantise(means.columns, grid.column_scales);
}

#define GRADWIRE_FIT_SCALES(Word) \
  template void balance_scales<Word>(const TensorView&, std::uint64_t, int, Survey&);
GRADWIRE_FIT_SCALES(std::uint16_t)
GRADWIRE_FIT_SCALES(std::uint32_t)
GRADWIRE_FIT_SCALES(std::uint64_t)
#undef GRADWIRE_FIT_SCALES

}  // namespace gradwire::lossless
