#include "mpi/collectives/addition.h"

#include <algorithm>

#include "base/buffer.h"
#include "base/per_thread.h"

namespace gradwire::mpi {
namespace {

/// A block stays in the first-level cache while it is added, scaled and copied.
constexpr std::size_t kAdditionBlock = 4096;

}  // namespace

Addition Addition::of_all(const exchange::AdditionRule& rule, const exchange::Topology& topology) {
  const bool is_by_node = rule.order == SumOrder::node && !topology.is_flat();
  return {.rule = rule, .nodes = is_by_node ? &topology : nullptr};
}

void Addition::operator()(std::size_t offset, std::span<const std::uint8_t* const> terms,
                          std::size_t bytes, std::span<std::uint8_t* const> outputs) const {
  struct Memory {
    std::vector<const std::uint8_t*> blocks, of_node;
    Buffer node_sums;
  };
  auto& [blocks, of_node, node_sums] = per_thread<Memory>();
  blocks.resize(nodes != nullptr ? nodes->count() : terms.size());
  if (nodes != nullptr) node_sums.resize(nodes->count() * kAdditionBlock);
  const std::size_t element = width();
  for (std::size_t at = 0; at < bytes; at += kAdditionBlock) {
    const std::size_t size = std::min(kAdditionBlock, bytes - at);
    const std::size_t count = size / element;
    for (unsigned k = 0; k < blocks.size(); ++k) {
      blocks[k] = nodes != nullptr ? &node_sums[k * kAdditionBlock] : terms[k] + at;
      if (nodes == nullptr) continue;
      of_node.clear();
      for (const unsigned member : nodes->members(k)) of_node.push_back(terms[member] + at);
      exchange::add_values(rule, 0, of_node, count, &node_sums[k * kAdditionBlock]);
    }
    std::uint8_t* const sums = outputs.front() + at;
    exchange::add_and_scale(rule, (offset + at) / element, blocks, count, sums);
    for (std::uint8_t* const output : outputs.subspan(1)) std::copy_n(sums, size, output + at);
  }
}

}  // namespace gradwire::mpi
