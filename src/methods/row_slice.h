// The rows of a tensor that one rank of a node codes. See LocalGroup::kSliced.
#pragma once

#include <cstdint>

namespace gradwire::lossy {

struct RowSlice {
  constexpr RowSlice(std::uint64_t rows, unsigned index, unsigned slices) noexcept
      : first(rows * index / slices), count((rows * (index + 1) / slices) - first) {}

  std::uint64_t first, count;
};

}  // namespace gradwire::lossy
