// Tells whether an optimizer's step includes the means that the loop has cleared.
//
// A loop that sums its gradients elsewhere hands them back before the step. Others add penalties or
// noise, so growth alone proves nothing. A sample of the applied gradient is therefore fitted by
// least squares as a * last + b * cleared, where `last` is what the last pass has left. Each tensor
// has its own a, since loops may clip tensors separately.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <vector>

namespace gradwire::training {

/// Where ranks or optimizers differ, the largest value holds.
enum class Inclusion : std::uint8_t { unknown, excluded, included };

class Sums {
 public:
  /// All samples of a tensor have the same elements.
  struct Sample {
    std::size_t tensor = 0;
    std::vector<float> applied;
    std::vector<float> last;  ///< It is empty if the loop has cleared that too.
  };

  /// Returns the stride at which to sample one of so many tensors. It is odd, and so visits all
  /// columns of a matrix whose width is a power of two.
  static std::size_t stride(std::size_t elements, std::size_t tensors);

  void note_cleared(std::size_t t, std::span<const float> sample);
  void forget(std::size_t t) { cleared_.erase(t); }
  Inclusion judge(std::span<const Sample> step) const;

 private:
  std::map<std::size_t, std::vector<float>> cleared_;
};

}  // namespace gradwire::training
