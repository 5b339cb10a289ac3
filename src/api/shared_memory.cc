#include "api/shared_memory.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <tuple>

#include "base/fail.h"

namespace gradwire::api {
namespace {

std::uint64_t stride_length(std::int64_t stride) {
  const auto bits = static_cast<std::uint64_t>(stride);
  return stride < 0 ? 0 - bits : bits;
}

std::uint64_t lowest_address(const TensorOutline& tensor) {
  std::uint64_t address = tensor.address;
  for (std::size_t i = 0; i < tensor.shape.size(); ++i) {
    if (tensor.strides[i] < 0) address -= (tensor.shape[i] - 1) * stride_length(tensor.strides[i]);
  }
  return address;
}

/// The bytes from the lowest address to the end of the last element. Given a period, axes that
/// step by whole periods do not count.
std::uint64_t reach_of(const TensorOutline& tensor, std::uint64_t period = 0) {
  std::uint64_t reach = element_size(tensor.dtype);
  for (std::size_t i = 0; i < tensor.shape.size(); ++i) {
    const std::uint64_t step = stride_length(tensor.strides[i]);
    if (period == 0 || step % period != 0) reach += (tensor.shape[i] - 1) * step;
  }
  return reach;
}

/// Whether both keep to different columns of rows that are one of a's strides long. `a` does not
/// start after `b`.
bool only_interleave(const TensorOutline& a, const TensorOutline& b) {
  return std::ranges::any_of(a.strides, [&](std::int64_t stride) {
    const std::uint64_t period = stride_length(stride);
    if (period == 0) return false;
    const std::uint64_t column = (lowest_address(b) - lowest_address(a)) % period;
    return reach_of(a, period) <= column && column + reach_of(b, period) <= period;
  });
}

auto view_key(const TensorOutline& tensor) {
  return std::tie(tensor.space, tensor.address, tensor.dtype, tensor.shape, tensor.strides);
}

}  // namespace

bool is_scattered(const TensorOutline& tensor) {
  if (tensor.strides.size() != tensor.shape.size() || std::ranges::count(tensor.shape, 0) > 0)
    return false;
  std::multimap<std::uint64_t, std::uint64_t> sizes;  // by step, so the innermost axis is first
  for (std::size_t i = 0; i < tensor.shape.size(); ++i) {
    if (tensor.shape[i] > 1) sizes.emplace(stride_length(tensor.strides[i]), tensor.shape[i]);
  }
  std::uint64_t reach = element_size(tensor.dtype);
  for (const auto& [step, size] : sizes) {
    if (step < reach || (step > reach && reach < kLeastRunBytes)) return true;
    reach += (size - 1) * step;
  }
  return false;
}

std::vector<SharedMemory> shared_memory_groups(std::span<const TensorOutline> tensors) {
  constexpr std::size_t kMostInterleaved = 1024;  // bounds the pairs that are compared
  std::vector<std::size_t> leaders(tensors.size());
  std::iota(leaders.begin(), leaders.end(), 0);
  const auto leader_of = [&](std::size_t i) {
    while (leaders[i] != i) i = leaders[i] = leaders[leaders[i]];
    return i;
  };
  std::multimap<std::pair<std::uint64_t, std::uint64_t>, std::size_t> by_start;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    const TensorOutline& tensor = tensors[i];
    if (tensor.space == 0 || std::ranges::count(tensor.shape, 0) > 0) continue;
    if (tensor.strides.size() != tensor.shape.size())
      fail(ErrorKind::invalid_argument, "tensor '{}' needs one stride per dimension", tensor.name);
    by_start.emplace(std::pair(tensor.space, lowest_address(tensor)), i);
  }
  std::multimap<std::pair<std::uint64_t, std::uint64_t>, std::size_t> by_end;  // of those in reach
  for (const auto& [start, i] : by_start) {
    by_end.erase(by_end.begin(), by_end.upper_bound(start));
    const bool is_crowded = by_end.size() > kMostInterleaved;
    for (const auto& [end, other] : by_end) {
      if (is_crowded || !only_interleave(tensors[other], tensors[i]))
        leaders[leader_of(other)] = leader_of(i);
    }
    if (is_crowded) by_end.erase(by_end.begin(), std::prev(by_end.end()));
    by_end.emplace(std::pair(start.first, start.second + reach_of(tensors[i])), i);
  }
  std::vector<SharedMemory> groups(tensors.size());
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    SharedMemory& group = groups[leader_of(i)];
    group.tensors.push_back(i);
    group.are_tied = group.are_tied && view_key(tensors[i]) == view_key(tensors[leader_of(i)]);
  }
  std::erase_if(groups, [](const SharedMemory& group) { return group.tensors.empty(); });
  return groups;
}

}  // namespace gradwire::api
