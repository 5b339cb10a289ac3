#include "feedback/state_array.h"

namespace gradwire::feedback {

void StateArray::scale(float factor) {
  for (float& value : values()) value *= factor;
}

void StateArray::combine(float own, float factor, const StateArray& other) {
  const std::span<float> sums = values();
  const std::span<const float> terms = other.values();
  for (std::size_t i = 0; i < sums.size(); ++i)
    sums[i] = own * sums[i] + factor * (terms.empty() ? 0 : terms[i]);
}

bool StateArray::is_zero() const {
  return std::ranges::all_of(values(), [](float value) { return value == 0; });
}

double StateArray::estimated_squares(std::size_t count) const {
  constexpr std::size_t kSample = 8192;
  if (empty()) return 0;
  // An odd stride visits all columns of a matrix whose width is a power of two.
  const std::size_t stride = (count / kSample) | 1U;
  const std::span<const float> all = values();
  double squares = 0;
  double seen = 0;
  for (std::size_t i = 0; i < count; i += stride, ++seen)
    squares += double{all[i]} * double{all[i]};
  return squares * static_cast<double>(count) / seen;
}

}  // namespace gradwire::feedback
