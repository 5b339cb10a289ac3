#include "files/formats/strides.h"

#include <algorithm>
#include <cstring>
#include <functional>
#include <numeric>
#include <ranges>

namespace gradwire::files {
namespace {

struct Axis {
  std::uint64_t size = 0;
  std::uint64_t from_step = 0;  ///< in bytes
  std::uint64_t to_step = 0;
};

template <std::size_t Width>
void copy_line(const std::uint8_t* from, std::uint8_t* to, Axis axis) {
  for (std::uint64_t i = 0; i < axis.size; ++i)
    std::memcpy(to + i * axis.to_step, from + i * axis.from_step, Width);
}

auto line_copier(std::size_t width) {
  if (width == 1) return copy_line<1>;
  if (width == 2) return copy_line<2>;
  return width == 4 ? copy_line<4> : copy_line<8>;
}

}  // namespace

Dimensions row_major_strides(const Dimensions& shape) {
  Dimensions strides(shape.size());
  std::exclusive_scan(shape.rbegin(), shape.rend(), strides.rbegin(), std::uint64_t{1},
                      std::multiplies<>());
  return strides;
}

Dimensions axes_in_memory_order(const Dimensions& strides) {
  Dimensions axes(strides.size());
  std::iota(axes.begin(), axes.end(), 0);
  std::ranges::stable_sort(axes, std::greater<>(), [&](std::uint64_t i) { return strides[i]; });
  return axes;
}

Dimensions permuted(const Dimensions& values, const Dimensions& axes) {
  Dimensions result;
  for (const std::uint64_t axis : axes) result.push_back(values[axis]);
  return result;
}

std::vector<ByteSpan> runs_of(ByteSpan data, const Dimensions& shape, const Dimensions& strides,
                              std::size_t width, std::uint64_t least_bytes, std::uint64_t most) {
  Dimensions starts = {0};
  std::uint64_t run = width;
  const Dimensions axes = axes_in_memory_order(strides);
  for (const std::uint64_t axis : std::views::reverse(axes)) {
    if (shape[axis] == 1) continue;
    const std::uint64_t step = strides[axis] * width;
    if (starts.size() == 1 && step == run) {
      run *= shape[axis];
      continue;
    }
    const std::size_t inner = starts.size();
    if (step < starts.back() + run || run < least_bytes || shape[axis] > most / inner) return {};
    for (std::size_t i = inner; i < inner * shape[axis]; ++i)
      starts.push_back(starts[i - inner] + step);
  }
  std::vector<ByteSpan> runs;
  runs.reserve(starts.size());
  for (const std::uint64_t start : starts) runs.push_back(data.subspan(start, run));
  return runs;
}

// Copies short pieces of lines along one axis, so that a transposition stays within the cache.
void gather(ByteSpan data, const Dimensions& shape, const Dimensions& strides, std::size_t width,
            std::span<std::uint8_t> out) {
  constexpr std::uint64_t kPiece = 64;
  if (out.empty()) return;
  const Dimensions out_strides = row_major_strides(shape);
  std::vector<Axis> axes = {{.size = 1}};
  for (std::size_t i = 0; i < shape.size(); ++i) {
    if (shape[i] == 1) continue;
    axes.push_back(
        {.size = shape[i], .from_step = strides[i] * width, .to_step = out_strides[i] * width});
  }
  // The innermost of the long axes.
  const auto along = std::ranges::max_element(
      axes.rbegin(), axes.rend(), {}, [&](const Axis& a) { return std::min(a.size, kPiece); });
  const Axis line = *along;
  along->size = 1;
  const auto copy = line_copier(width);
  Dimensions index(axes.size());
  for (std::uint64_t start = 0; start < line.size; start += kPiece) {
    Axis piece = line;
    piece.size = std::min(kPiece, line.size - start);
    std::uint64_t from = start * line.from_step;
    std::uint64_t to = start * line.to_step;
    for (std::size_t k = axes.size(); k > 0;) {
      copy(data.data() + from, out.data() + to, piece);
      for (k = axes.size(); k > 0; --k) {
        const Axis& axis = axes[k - 1];
        from += axis.from_step;
        to += axis.to_step;
        if (++index[k - 1] < axis.size) break;
        index[k - 1] = 0;
        from -= axis.size * axis.from_step;
        to -= axis.size * axis.to_step;
      }
    }
  }
}

}  // namespace gradwire::files
