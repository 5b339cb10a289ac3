#pragma once

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "pointer.h"

namespace cuda_on_cpu {

using Address = std::byte*;

/// The member at `offset` of a structure whose declaration is not available here.
template <class T>
T& field(Address base, std::size_t offset = 0) {
  return *reinterpret_cast<T*>(base + offset);
}

/// The host address for a member that points to the memory of the host or of a device.
inline Address pointer_field(Address base, std::size_t offset = 0) {
  return on_host(field<void*>(base, offset));
}

/// A member that another thread reads or writes.
template <class T>
std::atomic_ref<T> shared_field(Address base, std::size_t offset = 0) {
  return std::atomic_ref<T>(field<T>(base, offset));
}

constexpr std::size_t divide_up(std::size_t value, std::size_t unit) {
  return (value + unit - 1) / unit;
}

constexpr std::size_t round_up(std::size_t value, std::size_t unit) {
  return divide_up(value, unit) * unit;
}

/// The part of a range that lies inside `data`, which may be empty.
inline std::span<std::byte> clipped(std::span<std::byte> data, std::size_t offset,
                                    std::size_t size) {
  const auto rest = data.subspan(std::min(offset, data.size()));
  return rest.first(std::min(size, rest.size()));
}

inline std::vector<std::size_t> set_bits(std::uint64_t mask) {
  std::vector<std::size_t> indices;
  for (; mask != 0; mask &= mask - 1) {
    indices.push_back(static_cast<std::size_t>(std::countr_zero(mask)));
  }
  return indices;
}

}  // namespace cuda_on_cpu
