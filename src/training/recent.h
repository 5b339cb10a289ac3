// The last few values of a series, whose median is its usual value.
#pragma once

#include <algorithm>
#include <array>
#include <span>
#include <vector>

namespace gradwire::training {

/// A spike has so many times the usual norm, which is far above the noise between batches.
inline constexpr double kSpike = 3;

class Recent {
 public:
  static constexpr std::size_t kSteps = 8;

  Recent() = default;
  explicit Recent(std::span<const double> values) noexcept {
    for (const double value : values) push(value);
  }

  bool empty() const noexcept { return size_ == 0; }
  std::span<const double> values() const noexcept { return {values_.data(), size_}; }
  std::vector<double> to_vector() const { return {values().begin(), values().end()}; }

  void push(double value) noexcept {
    // NOLINTNEXTLINE(modernize-use-ranges): that needs C++23
    if (size_ == kSteps) std::shift_left(values_.begin(), values_.end(), 1);
    size_ = std::min(size_ + 1, kSteps);
    values_[size_ - 1] = value;
  }
  /// Removes the latest values, or all if there are fewer.
  void pop(std::size_t count) noexcept { size_ -= std::min(count, size_); }

  // These are 0 without values.
  double lower_median() const noexcept { return empty() ? 0 : ranked((size_ - 1) / 2); }
  double median() const noexcept { return empty() ? 0 : (lower_median() + ranked(size_ / 2)) / 2; }
  double largest() const noexcept { return empty() ? 0 : std::ranges::max(values()); }

 private:
  double ranked(std::size_t rank) const noexcept {
    std::array copy = values_;
    const std::span used(copy.data(), size_);
    std::ranges::nth_element(used, used.begin() + static_cast<std::ptrdiff_t>(rank));
    return copy[rank];
  }

  std::array<double, kSteps> values_{};
  std::size_t size_ = 0;
};

}  // namespace gradwire::training
