#include "lossy/transform/products.h"

#include <algorithm>
#include <cstring>
#include <vector>

#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "base/threads/split.h"

namespace gradwire::lossy {
namespace {

constexpr std::size_t kFloatLanes = 8;
/// Columns of the matrix at a time: with four columns of a factor they fit the first cache.
constexpr std::size_t kPieceColumns = 1024;
/// Columns of a factor at a time, with two rows of the matrix where every row has sums of its own,
/// four where rows are added up: what is summed fits the registers.
constexpr std::size_t kFactorGroup = 4;
constexpr std::size_t kPair = 2;
constexpr std::size_t kRows = 4;

using Lanes [[gnu::vector_size(kFloatLanes * sizeof(float))]] = float;

/// sums[i][c] += kFloatLanes products of row i and column c.
template <std::size_t kCount, std::size_t kGroupRows>
inline void add_products(const Lanes (&row)[kGroupRows], const Lanes (&factor)[kCount],
                         Lanes (&sums)[kGroupRows][kCount]) noexcept {
  GRADWIRE_UNROLL
  for (std::size_t i = 0; i < kGroupRows; ++i) {
    GRADWIRE_UNROLL
    for (std::size_t c = 0; c < kCount; ++c) sums[i][c] += row[i] * factor[c];
  }
}

/// Up to kFloatLanes values of each of kCount runs, the rest zero.
template <std::size_t kCount>
inline void load_end(const float* values, std::size_t stride, std::size_t n,
                     Lanes (&out)[kCount]) noexcept {
  for (std::size_t k = 0; k < kCount; ++k) {
    float padded[kFloatLanes] = {};
    for (std::size_t lane = 0; lane < n; ++lane) padded[lane] = values[k * stride + lane];
    std::memcpy(&out[k], padded, sizeof(Lanes));
  }
}

template <std::size_t kCount>
inline void load_lanes(const float* values, std::size_t stride, Lanes (&out)[kCount]) noexcept {
  GRADWIRE_UNROLL
  for (std::size_t k = 0; k < kCount; ++k) std::memcpy(&out[k], values + k * stride, sizeof(Lanes));
}

/// left[c][i] += row i of the matrix times column c of the factor, over n columns of the matrix.
template <std::size_t kCount, std::size_t kGroupRows>
inline void add_dots(const float* matrix, MatrixView view, std::size_t n, const float* right,
                     float* left) noexcept {
  Lanes sums[kGroupRows][kCount] = {};
  Lanes row[kGroupRows];
  Lanes factor[kCount];
  const std::size_t whole = n - n % kFloatLanes;
  for (std::size_t j = 0; j < whole; j += kFloatLanes) {
    for (std::size_t i = 0; i < kGroupRows; ++i)
      fetch_ahead(matrix + i * view.columns + j, 1, kGroupRows * view.columns * sizeof(float));
    load_lanes(matrix + j, view.columns, row);
    load_lanes(right + j, view.columns, factor);
    add_products(row, factor, sums);
  }
  if (whole < n) {
    load_end(matrix + whole, view.columns, n - whole, row);
    load_end(right + whole, view.columns, n - whole, factor);
    add_products(row, factor, sums);
  }
  GRADWIRE_UNROLL
  for (std::size_t i = 0; i < kGroupRows; ++i) {
    GRADWIRE_UNROLL
    for (std::size_t c = 0; c < kCount; ++c) {
      const Lanes s = sums[i][c];
      left[c * view.rows + i] += ((s[0] + s[1]) + (s[2] + s[3])) + ((s[4] + s[5]) + (s[6] + s[7]));
    }
  }
}

/// right[c][j] += the sum over kRows rows of rows[i][j] weights[c][i], for n columns.
template <std::size_t kCount>
inline void add_rows(const float* const (&rows)[kRows], MatrixView view, std::size_t n,
                     const float (&weights)[kCount][kRows], float* right) noexcept {
  const std::size_t whole = n - n % kFloatLanes;
  for (std::size_t j = 0; j < whole; j += kFloatLanes) {
    for (const float* from : rows) fetch_ahead(from + j, 1, kRows * view.columns * sizeof(float));
    Lanes row[kRows];
    GRADWIRE_UNROLL
    for (std::size_t i = 0; i < kRows; ++i) std::memcpy(&row[i], rows[i] + j, sizeof(Lanes));
    GRADWIRE_UNROLL
    for (std::size_t c = 0; c < kCount; ++c) {
      const float (&w)[kRows] = weights[c];
      Lanes sum;
      std::memcpy(&sum, right + c * view.columns + j, sizeof(Lanes));
      sum += (row[0] * w[0] + row[1] * w[1]) + (row[2] * w[2] + row[3] * w[3]);
      std::memcpy(right + c * view.columns + j, &sum, sizeof(Lanes));
    }
  }
  for (std::size_t j = whole; j < n; ++j)
    for (std::size_t c = 0; c < kCount; ++c) {
      const float (&w)[kRows] = weights[c];
      right[c * view.columns + j] +=
          (rows[0][j] * w[0] + rows[1][j] * w[1]) + (rows[2][j] * w[2] + rows[3][j] * w[3]);
    }
}

/// right[c][j] += the sum over rows i .. i + kRows - 1 of matrix[i][j] left[c][i]. A row past the
/// last is the last again, of weight 0.
template <std::size_t kCount>
inline void add_weighted(const float* matrix, MatrixView view, std::size_t i, std::size_t n,
                         const float* left, float* right) noexcept {
  const float* rows[kRows];
  float weights[kCount][kRows] = {};
  for (std::size_t k = 0; k < kRows; ++k) {
    rows[k] = matrix + std::min(i + k, view.rows - 1) * view.columns;
    for (std::size_t c = 0; c < kCount && i + k < view.rows; ++c)
      weights[c][k] = left[c * view.rows + i + k];
  }
  add_rows<kCount>(rows, view, n, weights, right);
}

/// Calls each<count>(first) for the columns of a factor, up to kFactorGroup at a time.
template <typename Each>
inline void in_groups(std::size_t matrix_rank, const Each& each) noexcept {
  std::size_t first = 0;
  for (; first + kFactorGroup <= matrix_rank; first += kFactorGroup)
    each.template operator()<kFactorGroup>(first);
  switch (matrix_rank - first) {
    case 3:
      return each.template operator()<3>(first);
    case 2:
      return each.template operator()<2>(first);
    case 1:
      return each.template operator()<1>(first);
  }
}

/// For the rows from `first`, which is even, to `last`.
void dots(const float* matrix, MatrixView view, std::size_t matrix_rank, const float* right,
          std::size_t first, std::size_t last, float* left) noexcept {
  for (std::size_t at = 0; at < view.columns; at += kPieceColumns) {
    const std::size_t n = std::min(kPieceColumns, view.columns - at);
    for (std::size_t i = first; i < last; i += kPair) {
      const float* rows = matrix + i * view.columns + at;
      const bool is_last = i + kPair > view.rows;
      in_groups(matrix_rank, [&]<std::size_t kCount>(std::size_t c) {
        const float* factor = right + c * view.columns + at;
        float* out = left + c * view.rows + i;
        is_last ? add_dots<kCount, 1>(rows, view, n, factor, out)
                : add_dots<kCount, kPair>(rows, view, n, factor, out);
      });
    }
  }
}

/// For the columns from `first`, a multiple of kFloatLanes, to `last`.
void weighted_rows(const float* matrix, MatrixView view, std::size_t matrix_rank, const float* left,
                   std::size_t first, std::size_t last, float* right) noexcept {
  for (std::size_t at = first; at < last; at += kPieceColumns) {
    const std::size_t n = std::min(kPieceColumns, last - at);
    for (std::size_t i = 0; i < view.rows; i += kRows)
      in_groups(matrix_rank, [&]<std::size_t kCount>(std::size_t c) {
        add_weighted<kCount>(matrix + at, view, i, n, left + c * view.rows,
                             right + c * view.columns + at);
      });
  }
}

/// out[j] += the sum over kCount columns of left[c] right[c][j], for n columns of one row. With
/// kFirst it sets instead.
template <std::size_t kCount, bool kFirst>
inline void add_outer(const float* left, const float* right, MatrixView view, std::size_t n,
                      float* out) noexcept {
  float weights[kCount];
  for (std::size_t c = 0; c < kCount; ++c) weights[c] = left[c * view.rows];
  GRADWIRE_INDEPENDENT
  for (std::size_t j = 0; j < n; ++j) {
    float sum = kFirst ? 0 : out[j];
    GRADWIRE_UNROLL
    for (std::size_t c = 0; c < kCount; ++c) sum += right[c * view.columns + j] * weights[c];
    out[j] = sum;
  }
}

void expand_elements(const float* left, const float* right, MatrixView view,
                     std::size_t matrix_rank, std::size_t first, std::span<float> out) noexcept {
  simd::dispatch([&] {
    for (std::size_t at = 0, n = 0; at < out.size(); at += n) {
      const std::size_t row = (first + at) / view.columns, column = (first + at) % view.columns;
      n = std::min({kPieceColumns, view.columns - column, out.size() - at});
      in_groups(matrix_rank, [&]<std::size_t kCount>(std::size_t c) {
        const float* weights = left + c * view.rows + row;
        const float* factor = right + c * view.columns + column;
        c == 0 ? add_outer<kCount, true>(weights, factor, view, n, &out[at])
               : add_outer<kCount, false>(weights, factor, view, n, &out[at]);
      });
    }
  });
}

}  // namespace

void multiply(const float* matrix, MatrixView view, std::size_t matrix_rank, const float* right,
              float* left) noexcept {
  std::fill_n(left, matrix_rank * view.rows, 0.0F);
  split_range(view.rows, 2 * kFloatLanes, threads_for(view.size()),
              [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
                simd::dispatch([&] { dots(matrix, view, matrix_rank, right, first, last, left); });
              });
}

void multiply_transposed(const float* matrix, MatrixView view, std::size_t matrix_rank,
                         const float* left, float* right) noexcept {
  std::fill_n(right, matrix_rank * view.columns, 0.0F);
  // By columns, because the order of the rows in a sum must not depend on the threads.
  split_range(
      view.columns, 8 * kFloatLanes, threads_for(view.size()),
      [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
        simd::dispatch([&] { weighted_rows(matrix, view, matrix_rank, left, first, last, right); });
      });
}

void expand(const float* left, const float* right, MatrixView view, std::size_t matrix_rank,
            float* out) noexcept {
  expand_elements(left, right, view, matrix_rank, 0, {out, view.size()});
}

void expand_range(const LowRankMatrix& matrix, std::size_t first, std::span<float> out) noexcept {
  const MatrixView view = matrix.view;
  const std::size_t rank = matrix.left.size() / matrix.count / view.rows;
  for (std::size_t at = 0, n = 0; at < out.size(); at += n) {
    const std::size_t index = (first + at) / view.size(), offset = (first + at) % view.size();
    n = std::min(view.size() - offset, out.size() - at);
    expand_elements(&matrix.left[index * rank * view.rows],
                    &matrix.right[index * rank * view.columns], view, rank, offset,
                    out.subspan(at, n));
  }
}

}  // namespace gradwire::lossy
