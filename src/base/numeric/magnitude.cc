#include "base/numeric/magnitude.h"

#include <algorithm>
#include <bit>

#include "base/simd/simd.h"
#include "base/threads/split.h"

namespace gradwire {
namespace {

std::int32_t largest(const float* values, std::size_t n) noexcept {
  std::int32_t most = 0;
  for (std::size_t i = 0; i < n; ++i)
    most = std::max(most, std::bit_cast<std::int32_t>(values[i]) & 0x7fffffff);
  return most;
}

}  // namespace

std::uint32_t largest_magnitude_bits(std::span<const float> values) noexcept {
  const auto largest_of = [values](std::size_t first, std::size_t n) {
    return static_cast<std::uint32_t>(
        simd::dispatch([&] { return largest(values.data() + first, n); }));
  };
  if (threads_for(values.size()) == 1) return largest_of(0, values.size());
  std::uint32_t most = 0;
  split_elements(values.size(), [&](std::size_t first, std::size_t n) {
    raise_atomically(most, largest_of(first, n));
  });
  return most;
}

}  // namespace gradwire
