// What the tests of THC share.
#pragma once

#include <algorithm>
#include <cmath>
#include <vector>

#include <gtest/gtest.h>

#include "base/numeric/counter_random.h"
#include "methods/experimental/thc/lanes.h"
#include "methods/experimental/thc/normal.h"
#include "methods/experimental/thc/thc.h"
#include "support/error_testing.h"

namespace gradwire::lossy::thc_testing {

using testing::refusal;
using Values = std::vector<float>;
using Octets = std::vector<std::uint8_t>;
using Sums = std::vector<std::uint32_t>;
using Words = std::vector<std::int32_t>;

constexpr std::size_t kTensor = std::size_t{1} << 23;

/// Values between -1 and 1, the same on every computer.
inline Values some_values(std::size_t n, std::uint64_t seed) {
  const RandomKey key(seed, 0);
  Values values(n);
  for (std::size_t i = 0; i < n; ++i)
    values[i] = 2 * random_unit(key, static_cast<std::uint32_t>(i)) - 1;
  return values;
}

inline Octets some_entries(std::size_t n, std::uint32_t top, std::uint64_t seed) {
  Octets entries(n);
  for (std::size_t i = 0; i < n; ++i)
    entries[i] = static_cast<std::uint8_t>(random_below(seed, i, top + 1));
  return entries;
}

inline Values norms_of(const Values& values, const PowerBlocks& blocks) {
  Values norms;
  EXPECT_TRUE(measure_norms(values, blocks, norms));
  return norms;
}

inline Octets indices_of(const TableQuantiser& quantiser, const Values& rotated,
                         const PowerBlocks& blocks, const Values& norms, std::uint64_t seed) {
  Octets indices(blocks.padded());
  quantiser.quantise(rotated, blocks, norms, {.seed = seed, .first = 0}, indices);
  return indices;
}

/// entries[i] = T[indices[i]]; may be the same memory.
inline void look_up_entries(const TableQuantiser& quantiser, const Octets& indices,
                            Octets& entries) {
  for (std::size_t i = 0; i < indices.size(); ++i)
    entries.at(i) = quantiser.table().entries.at(indices[i]);
}

/// sums[i] += T[indices[i]]
inline void sum_entries(const TableQuantiser& quantiser, const Octets& indices, Sums& sums) {
  for (std::size_t i = 0; i < indices.size(); ++i)
    sums.at(i) += quantiser.table().entries.at(indices[i]);
}

/// |decoded - mean|^2 / |mean|^2
inline double error_of_mean(const std::vector<Values>& ranks, const Values& decoded) {
  double error = 0, square = 0;
  for (std::size_t i = 0; i < decoded.size(); ++i) {
    double mean = 0;
    for (const Values& rank : ranks) mean += double{rank[i]};
    mean /= static_cast<double>(ranks.size());
    error += (double{decoded[i]} - mean) * (double{decoded[i]} - mean);
    square += mean * mean;
  }
  return error / square;
}

/// The mean of the squared error of z, distributed as N(0, 1) and clipped to -limit .. limit, when
/// it goes to one of the two entries around it, with the probabilities that make the mean right.
/// `entries`: ascending, from 0 to `top`.
inline double rounding_error(std::span<const std::uint8_t> entries, unsigned top, double limit) {
  double error = 0;
  for (std::size_t j = 1; j < entries.size(); ++j) {
    const double a = (2.0 * entries[j - 1] - top) / top * limit;
    const double b = (2.0 * entries[j] - top) / top * limit;
    const double mass = normal_probability(b) - normal_probability(a);
    const double first = normal_density(a) - normal_density(b);
    const double second = mass + a * normal_density(a) - b * normal_density(b);
    error += (a + b) * first - second - a * b * mass;
  }
  return error;
}

/// The mean of the squared distance of z to -limit .. limit.
inline double clipping_error(double limit) {
  const double outside = 1 - 2 * normal_probability(limit);
  return (1 + limit * limit) * outside - 2 * limit * normal_density(limit);
}

}  // namespace gradwire::lossy::thc_testing
