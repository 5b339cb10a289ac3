#include "lossless/scaled/residual_counts.h"

#include <algorithm>
#include <array>
#include <utility>

#include "base/simd/count_in_turn.h"
#include "base/simd/simd.h"

namespace gradwire::lossless {
namespace {

/// The least and the greatest place of a residual; there is one.
template <typename Word>
std::pair<Word, Word> range_of(std::span<const Word> places) noexcept {
  Word least = places[0], most = places[0];
  for (const Word place : places) {
    least = std::min(least, place);
    most = std::max(most, place);
  }
  return {least, most};
}

}  // namespace

template <typename Word>
void ResidualCounts::count(std::span<const Word> places, std::int32_t half) {
  *this = {};
  if (places.empty()) return;
  const auto [least, most] = simd::dispatch([&] { return range_of(places); });
  const std::size_t range = (most >> 1) - (least >> 1) + std::size_t{1};
  least_ = static_cast<std::int32_t>(least >> 1) - half;
  places_.assign(2 * range, 0);
  count_places(places, static_cast<Word>(least & ~Word{1}));
  coded_ = places.size();
  residuals_.resize(range);
  for (std::size_t k = 0; k < range; ++k) residuals_[k] = places_[2 * k] + places_[2 * k + 1];
}

template <typename Word>
void ResidualCounts::count_places(std::span<const Word> places, Word first) {
  const auto at = [=](std::size_t i) { return static_cast<std::size_t>(places[i] - first); };
  std::vector<std::uint32_t> odd(places_.size(), 0);
  std::array<std::uint32_t*, 2> tables = {places_.data(), odd.data()};
  count_in_turn(places.size(), at, tables);
  for (std::size_t k = 0; k < odd.size(); ++k) places_[k] += odd[k];
}

Window ResidualCounts::best_window(unsigned size) const {
  std::uint64_t inside = 0;
  for (std::size_t i = 0; i < residuals_.size() && i < size; ++i) inside += residuals_[i];
  std::uint64_t most = inside;
  std::int64_t at = std::min<std::int64_t>(std::ssize(residuals_) - size, 0);
  for (std::size_t i = size; i < residuals_.size(); ++i) {
    inside += residuals_[i];
    inside -= residuals_[i - size];
    if (inside >= most) {
      most = inside;
      at = static_cast<std::int64_t>(i - size + 1);
    }
  }
  return {least_ + static_cast<std::int32_t>(at), coded_ - most};
}

Window ResidualCounts::window_at(std::int32_t first, unsigned size) const {
  std::uint64_t inside = 0;
  for (std::int64_t d = first; d < std::int64_t{first} + size; ++d)
    inside += (*this)(d, 0) + (*this)(d, 1);
  return {first, coded_ - inside};
}

template void ResidualCounts::count(std::span<const std::uint16_t>, std::int32_t);
template void ResidualCounts::count(std::span<const std::uint32_t>, std::int32_t);
template void ResidualCounts::count(std::span<const std::uint64_t>, std::int32_t);

}  // namespace gradwire::lossless
