#include "exchange/lossy/mean_reader.h"

#include <numeric>

#include "base/fail.h"
#include "lossy/codec/elements.h"

namespace gradwire::exchange {
namespace {

void skip(std::vector<MeanRange>& ranges, std::size_t elements) {
  MeanRange& range = ranges.back();
  range.first += elements;
  range.offset += elements;
  if (range.first == range.last) ranges.pop_back();
}

}  // namespace

MeanReader::MeanReader(DType dtype, const std::vector<MeanRange>& ranges) : dtype_(dtype) {
  // A copy of its own would take longer for a short run, such as a bias, than its indices do.
  constexpr std::size_t kShortRun = 16384;
  const bool has_sparse =
      std::ranges::any_of(ranges, [](const MeanRange& one) { return one.buffer->sparse(); });
  for (const MeanRange& range : ranges) {
    if (range.first == range.last) continue;
    const bool is_short = has_sparse && range.last - range.first <= kShortRun;
    (range.buffer->sparse() != nullptr || is_short ? sparse_ : dense_).push_back(range);
  }
  std::ranges::reverse(sparse_);
  std::ranges::reverse(dense_);
}

std::optional<MeanPiece> MeanReader::next(std::span<std::uint8_t> out) {
  if (out.size() < sizeof(std::int64_t) + element_size(dtype_))
    fail(ErrorKind::invalid_argument, "take_mean: {} bytes hold no element", out.size());
  if (!sparse_.empty()) return next_sparse(out);
  if (!dense_.empty()) return next_dense(out);
  return std::nullopt;
}

MeanPiece MeanReader::next_sparse(std::span<std::uint8_t> out) {
  const std::size_t width = element_size(dtype_);
  const std::size_t capacity = out.size() / (sizeof(std::int64_t) + width);
  MeanPiece piece{.is_sparse = true, .values_at = capacity * sizeof(std::int64_t)};
  while (!sparse_.empty() && piece.count < capacity) {
    const MeanRange& range = sparse_.back();
    std::uint8_t* const indices = out.data() + piece.count * sizeof(std::int64_t);
    const std::span<std::uint8_t> values = out.subspan(piece.values_at + piece.count * width);
    std::size_t n = std::min(range.last - range.first, capacity - piece.count);
    std::size_t end = range.first + n;
    if (const lossy::Selected* mean = range.buffer->sparse()) {
      const auto from = std::ranges::lower_bound(mean->indices, range.first);
      const std::size_t left = std::ranges::lower_bound(mean->indices, range.last) - from;
      n = std::min(left, n);
      end = n < left ? from[static_cast<std::ptrdiff_t>(n)] : range.last;
      const std::uint64_t shift = range.offset - range.first;
      const std::size_t k = from - mean->indices.begin();
      for (std::size_t i = 0; i < n; ++i)
        store(indices + i * sizeof(std::int64_t), mean->indices[k + i] + shift);
      lossy::from_floats(std::span(mean->values).subspan(k, n), dtype_, values.first(n * width));
    } else {
      for (std::size_t i = 0; i < n; ++i)
        store(indices + i * sizeof(std::int64_t), range.offset + i);
      range.buffer->read(range.first, values.first(n * width));
    }
    piece.count += n;
    skip(sparse_, end - range.first);
  }
  return piece;
}

MeanPiece MeanReader::next_dense(std::span<std::uint8_t> out) {
  const std::size_t width = element_size(dtype_);
  const std::size_t capacity = out.size() / width;
  MeanPiece piece{.first = dense_.back().offset};
  while (!dense_.empty() && piece.count < capacity &&
         dense_.back().offset == piece.first + piece.count) {
    const MeanRange& range = dense_.back();
    const std::size_t n = std::min(range.last - range.first, capacity - piece.count);
    range.buffer->read(range.first, out.subspan(piece.count * width, n * width));
    piece.count += n;
    skip(dense_, n);
  }
  return piece;
}

}  // namespace gradwire::exchange
