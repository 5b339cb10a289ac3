#include "training/nodes.h"

#include <algorithm>
#include <numeric>

#include "gradwire/lossy.h"

namespace gradwire::training {

std::vector<std::uint32_t> choose_coders(std::span<const std::uint64_t> sizes,
                                         const std::vector<bool>& can_slice, unsigned ranks,
                                         CoderOrder order, std::uint64_t least_sliced) {
  least_sliced = std::max(least_sliced, std::reduce(sizes.begin(), sizes.end()) / 4 / ranks);
  std::vector<std::size_t> turns(sizes.size());
  std::iota(turns.begin(), turns.end(), std::size_t{0});
  if (order == CoderOrder::last_first) {
    std::ranges::reverse(turns);
  } else {
    std::ranges::stable_sort(turns, std::greater(), [&](std::size_t t) { return sizes[t]; });
  }
  std::vector<std::uint32_t> coders(sizes.size());
  std::vector<std::uint64_t> loads(ranks);
  for (const std::size_t t : turns) {
    if (sizes[t] >= least_sliced && can_slice.at(t)) {
      coders[t] = LocalGroup::kSliced;
      continue;
    }
    const auto idlest = std::ranges::min_element(loads);
    *idlest += sizes[t];
    coders[t] = static_cast<std::uint32_t>(idlest - loads.begin());
  }
  return coders;
}

std::uint64_t plain_bytes(Ring ring, std::span<const std::uint32_t> nodes, unsigned rank,
                          std::uint64_t size, unsigned phases) {
  const std::uint64_t world = nodes.size();
  if (ring == Ring::of_nodes) {
    const std::uint64_t count = std::ranges::max(nodes) + 1;
    return phases * size * ((count > 1 ? count : world) - 1) / world;
  }
  std::uint64_t members = 1;
  std::uint64_t exits = 0;
  for (std::size_t r = 0; r < world; ++r) {
    if (nodes[r] != nodes[rank]) continue;
    members += r != rank ? 1 : 0;
    exits += nodes[(r + 1) % world] != nodes[rank] ? 1 : 0;
  }
  return exits * phases * size * (world - 1) / (world * members);
}

}  // namespace gradwire::training
