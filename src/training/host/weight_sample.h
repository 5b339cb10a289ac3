// A few weights of each trained tensor, by which the ranks notice that their replicas differ.
#pragma once

#include <map>

#include "base/bytes.h"
#include "training/host/layout.h"

namespace gradwire::training::host {

class WeightSample {
 public:
  /// The layout must outlive it.
  explicit WeightSample(const Layout& layout) : layout_(&layout) {}

  /// Takes a sample if one is due after so many steps, or renews one that no step has compared.
  /// Each time, it takes other elements.
  void take(const WeightReader& read, std::uint64_t steps);
  void drop() noexcept { values_.clear(); }
  /// They are empty if no sample has been taken.
  ByteSpan bytes() const noexcept { return bytes_of(values_); }
  /// Compares it with the `bytes` of that rank. Returns the parameters that differ beyond rounding,
  /// each with a description.
  std::map<std::size_t, std::string> differences(ByteSpan theirs, unsigned rank) const;

 private:
  struct Tensor {
    std::size_t first = 0, stride = 1, count = 0;
    double tolerance = 0;  ///< It is relative to `largest`.
    /// Earlier samples count too, because a weight keeps its errors when it comes near zero.
    double largest = 0;
  };

  const Layout* layout_;
  std::vector<Tensor> tensors_;  ///< These are by parameter.
  std::vector<float> values_;
  std::optional<std::uint64_t> period_;  ///< The last sample is of this series of steps.
};

/// Returns a reader of weights that are laid out like the gradients. Both must outlive it.
WeightReader flat_weight_reader(const Layout& layout, std::span<std::uint8_t> weights);

}  // namespace gradwire::training::host
