// How a tensor's fractions are best recorded.
// In: its sample.
// Out: fraction bits to keep; where counts of significant bits begin, and whether they pay.
// Assumes: the sample outlives it.
#pragma once

#include <array>
#include <optional>

#include "base/counted.h"
#include "lossless/scaled/survey.h"

namespace gradwire::lossless {

template <typename Word>
class Fractions {
 public:
  Fractions(const Sample<Word>& sample, DType dtype) : sample_(sample), dtype_(dtype) {}

  /// Fewer than the parameters say where the words that use the others are exceptions: these become
  /// escapes.
  unsigned cheapest_kept(const ScaledParameters& parameters);
  /// False where the upper `rest` bits are as good as random, as most are: no counts and the bits
  /// that they leave open take less then.
  bool counts_may_pay(unsigned rest);
  /// Of `rest` bits, with the first count for which 15 waste the fewest bits.
  CountShape cheapest_shape(unsigned rest);

 private:
  /// Sampled elements that are not zero, by how many bits their fractions use.
  using Uses = std::array<std::uint64_t, 65>;
  const Uses& uses();

  const Sample<Word>& sample_;
  DType dtype_;
  std::optional<Uses> uses_;  ///< once they have been counted
};

}  // namespace gradwire::lossless
