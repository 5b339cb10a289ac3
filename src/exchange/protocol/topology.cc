#include "exchange/protocol/topology.h"

#include <algorithm>
#include <map>

#include "base/fail.h"

namespace gradwire::exchange {

Topology::Topology(std::span<const std::uint32_t> labels, unsigned world) {
  if (!labels.empty() && labels.size() != world) {
    fail(ErrorKind::invalid_argument, "nodes: {} given, {} ranks need as many, or none",
         labels.size(), world);
  }
  std::map<std::uint32_t, unsigned> numbers;
  for (unsigned rank = 0; rank < world; ++rank) {
    const auto [entry, is_new] = numbers.try_emplace(labels.empty() ? 0 : labels[rank], count());
    if (is_new) members_.emplace_back();
    std::vector<unsigned>& members = members_[entry->second];
    nodes_.push_back(entry->second);
    local_ranks_.push_back(static_cast<unsigned>(members.size()));
    members.push_back(rank);
  }
}

unsigned Topology::smallest_node() const noexcept {
  std::size_t smallest = world();
  for (const std::vector<unsigned>& node : members_) smallest = std::min(smallest, node.size());
  return static_cast<unsigned>(smallest);
}

}  // namespace gradwire::exchange
