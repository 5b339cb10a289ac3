#include "methods/experimental/mpd/block_mask.h"

#include <numeric>
#include <utility>

#include "base/fail.h"
#include "base/numeric/counter_random.h"

namespace gradwire {

BlockAxis::BlockAxis(std::vector<std::uint32_t> order, std::uint32_t blocks)
    : order_(std::move(order)), slots_(order_.size(), -1) {
  const std::size_t n = order_.size();
  if (blocks == 0 || blocks > n)
    fail(ErrorKind::invalid_argument, "blocks must be 1 to {}, got {}", n, blocks);
  auto next = order_.begin();
  for (std::size_t block = 0; block < blocks; ++block) {
    sizes_.push_back(n / blocks + (block < n % blocks ? 1 : 0));
    for (std::size_t i = 0; i < sizes_.back(); ++i, ++next) {
      if (*next >= n || slots_[*next] >= 0)
        fail(ErrorKind::invalid_argument,
             "block mask: the order is not a permutation of {} indices; found {}", n, *next);
      slots_[*next] = std::ssize(padded_);
      padded_.push_back(*next);
    }
    padded_.resize((block + 1) * sizes_.front(), -1);
  }
}

BlockAxis BlockAxis::random(std::uint32_t size, std::uint32_t blocks, std::uint64_t seed) {
  std::vector<std::uint32_t> order(size);
  std::iota(order.begin(), order.end(), 0U);
  // std::shuffle differs between standard libraries.
  for (std::uint32_t i = size; i > 1; --i) std::swap(order[i - 1], order[random_bits(seed, i) % i]);
  return {std::move(order), blocks};
}

std::vector<std::int64_t> block_positions(const BlockAxis& rows, const BlockAxis& columns) {
  if (rows.sizes().size() != columns.sizes().size())
    fail(ErrorKind::invalid_argument, "block mask: the rows have {} blocks, the columns {}",
         rows.sizes().size(), columns.sizes().size());
  const std::size_t width = columns.sizes().front();
  std::vector<std::int64_t> positions;
  positions.reserve(rows.padded().size() * width);
  for (std::size_t slot = 0; slot < rows.padded().size(); ++slot) {
    const std::int64_t row = rows.padded()[slot];
    for (std::size_t i = 0; i < width; ++i) {
      const std::int64_t column = columns.padded()[slot / rows.sizes().front() * width + i];
      positions.push_back(row < 0 || column < 0 ? -1 : row * std::ssize(columns.order()) + column);
    }
  }
  return positions;
}

}  // namespace gradwire
