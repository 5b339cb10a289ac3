// Rows of a tensor seen as a matrix.
// In: a tensor and how many columns it has.
// Out: a row's words, in blocks.
// Assumes: n > 0, whole rows.
#pragma once

#include <algorithm>
#include <vector>

#include "lossless/chunk/plan.h"

namespace gradwire::lossless {

/// Elements that are read at a time; counts of them fit in 16 bits.
inline constexpr std::size_t kBlock = 8192;

inline std::uint64_t row_count(const TensorView& tensor, std::uint64_t columns) {
  return tensor.data.size() / element_size(tensor.dtype) / columns;
}

/// A row of any length is read through this in blocks.
template <typename Word>
class RowReader {
 public:
  RowReader(const TensorView& tensor, std::uint64_t columns)
      : tensor_(tensor),
        columns_(columns),
        buffer_(static_cast<std::size_t>(std::min<std::uint64_t>(columns, kBlock))) {}
  /// Calls function(words, first column, n) over row r.
  template <typename Function>
  void operator()(std::uint64_t r, const Function& function) {
    for (std::uint64_t column = 0; column < columns_; column += kBlock) {
      const auto n = static_cast<std::size_t>(std::min<std::uint64_t>(columns_ - column, kBlock));
      function(load_words(tensor_, r * columns_ + column, n, buffer_),
               static_cast<std::size_t>(column), n);
    }
  }

 private:
  const TensorView& tensor_;
  std::uint64_t columns_;
  std::vector<Word> buffer_;
};

}  // namespace gradwire::lossless
