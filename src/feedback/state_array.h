// State with one number per parameter.
#pragma once

#include <algorithm>

#include "base/state_memory.h"

namespace gradwire::feedback {

/// An array in StateMemory, which describes its alignment and what a forked process sees.
template <typename T>
class BasicStateArray {
 public:
  BasicStateArray() = default;
  explicit BasicStateArray(std::span<const T> source) {
    create(source.size());
    std::ranges::copy(source, values().begin());
  }

  /// Gives an empty array `count` zeros, and leaves any other as it is.
  void create(std::size_t count) { memory_.create(count * sizeof(T)); }
  std::size_t size() const noexcept { return memory_.size() / sizeof(T); }
  bool empty() const noexcept { return size() == 0; }
  std::span<T> values() { return {static_cast<T*>(memory_.data()), size()}; }
  std::span<const T> values() const { return {static_cast<const T*>(memory_.data()), size()}; }
  void keep_from_children() noexcept { memory_.keep_from_children(); }

 private:
  StateMemory memory_;
};

/// Its operations are all that a training loop needs, so that it never reads the values itself.
/// An empty array stands for zeros, and none of them changes it.
class StateArray : public BasicStateArray<float> {
 public:
  StateArray() = default;
  explicit StateArray(std::span<const float> source) : BasicStateArray(source) {}

  void scale(float factor);
  /// Makes each value `own` times itself plus `factor` times that of an array of the same size.
  void combine(float own, float factor, const StateArray& other);
  void add(float factor, const StateArray& other) {
    if (!other.empty()) combine(1, factor, other);
  }
  bool is_zero() const;
  /// Estimates the sum of squares of the first `count` values from a few thousand.
  double estimated_squares(std::size_t count) const;
};

}  // namespace gradwire::feedback
