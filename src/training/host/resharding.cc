#include "training/host/resharding.h"

#include <algorithm>
#include <map>

#include "base/fail.h"
#include "methods/inheritance.h"
#include "methods/row_slice.h"
#include "methods/state.h"
#include "training/host/local_group.h"

namespace gradwire::training::host {
namespace {

using lossy::Heir;
using lossy::Shard;

exchange::Topology topology_of_group(const LocalGroup& group) {
  return {group.nodes, static_cast<unsigned>(group.nodes.size())};
}

/// Returns the part of each tensor that a rank keeps, if any. Nodes are the method's replicas.
std::map<std::string, Shard> shards_of(const SavedAverager& saved,
                                       const std::vector<LossyTensor>& tensors) {
  const LocalGroup& group = saved.group;
  const exchange::Topology topology = topology_of_group(group);
  const unsigned position = topology.local_rank(group.rank);
  std::map<std::string_view, std::uint32_t> coders;
  for (std::size_t t = 0; t < saved.names.size(); ++t) coders[saved.names[t]] = group.coders[t];
  std::map<std::string, Shard> shards;
  for (const LossyTensor& tensor : tensors) {
    if (!coders.contains(tensor.name)) continue;
    const auto whole = Shard::whole(tensor.shape, topology.node_of(group.rank), topology.count());
    if (coders[tensor.name] == position) {
      shards.emplace(tensor.name, whole);
    } else if (coders[tensor.name] == LocalGroup::kSliced && position < group.slices) {
      const lossy::RowSlice rows(tensor.shape.at(0), position, group.slices);
      shards.emplace(tensor.name, whole.rows(rows.first, rows.count));
    }
  }
  return shards;
}

void check_same_step(const SavedAverager& saved, unsigned rank, const SavedAverager& first) {
  const LocalGroup& group = saved.group;
  if (group.rank != rank) {
    fail(ErrorKind::invalid_argument, "state {} is that of rank {}; list them by rank", rank,
         group.rank);
  }
  if (saved.steps != first.steps || saved.history.trace != first.history.trace ||
      group.nodes != first.group.nodes || group.coders != first.group.coders)
    fail(ErrorKind::invalid_argument, "states 0 and {} are of different steps or runs", rank);
}

lossy::TensorCoder& coder_of(LossyState& state, const std::string& name, const Shard& shard) {
  return exchange::LossyParameters::of(state).coder({.name = name, .shape = shard.padded});
}

}  // namespace

bool has_same_layout(const SavedAverager& saved, const LossyState& outline,
                     const std::vector<LossyTensor>& tensors,
                     const std::vector<std::uint32_t>& nodes, bool may_slice) {
  return (may_slice || std::ranges::count(saved.group.coders, LocalGroup::kSliced) == 0) &&
         std::ranges::equal(saved.names, tensors, {}, {}, &LossyTensor::name) &&
         choose_group(outline, tensors, 0, nodes).nodes == saved.group.nodes;
}

SavedRank reshard(const SavedJob& job, std::string_view spec,
                  const std::vector<LossyTensor>& tensors, unsigned rank,
                  const std::vector<std::uint32_t>& nodes, bool may_slice) {
  const SavedRank first = job.read(0);
  const SavedAverager head = SavedAverager::parse(first.bytes);
  if (head.group.nodes.size() != job.ranks) {
    fail(ErrorKind::invalid_argument, "{} states are given, but their job had {} ranks", job.ranks,
         head.group.nodes.size());
  }
  check_same_step(head, 0, head);
  // A state of an earlier release brings its settings, which decide what may be sliced.
  const auto outline = [&](unsigned node, unsigned count) {
    LossyState state(spec, node, count);
    state.load(state.without_tensors(head.state));
    return state;
  };
  const LossyState method = outline(0, 1);
  if (has_same_layout(head, method, tensors, nodes, may_slice))
    return rank == 0 ? first : job.read(rank);
  SavedAverager result = head;
  result.group = choose_group(method, tensors, rank, nodes, may_slice);
  result.names.clear();
  for (const LossyTensor& tensor : tensors) result.names.push_back(tensor.name);

  const unsigned node = result.group.node();
  const exchange::Topology old_topology = topology_of_group(head.group);
  const unsigned old_nodes = old_topology.count();
  LossyState own = outline(node, result.group.node_count());
  std::map<std::string, Heir> heirs;
  for (const auto& [name, target] : shards_of(result, tensors))
    heirs.try_emplace(name, coder_of(own, name, target), target, old_nodes);
  for (unsigned old_node = node % old_nodes; old_node < old_nodes;
       old_node += result.group.node_count()) {
    for (const unsigned old_rank : old_topology.members(old_node)) {
      const SavedRank file = old_rank == 0 ? first : job.read(old_rank);
      const SavedAverager saved = SavedAverager::parse(file.bytes);
      check_same_step(saved, old_rank, head);
      LossyState old(spec, old_node, old_nodes);
      old.load(saved.state);
      for (const auto& [name, source] : shards_of(saved, tensors)) {
        if (!heirs.contains(name)) continue;
        const Heir::Ancestor ancestor{.coder = &coder_of(old, name, source), .shard = source};
        heirs.at(name).take({&ancestor, 1});
      }
    }
  }
  for (auto& [name, heir] : heirs) heir.finish();
  result.steps = result.steps.value_or(own.step());
  result.history.sizes.clear();  // These describe the gradients of an old rank.
  const auto bytes = std::make_shared<Bytes>(result.head());
  own.save([&bytes](ByteSpan piece) { ByteWriter(*bytes).bytes(piece); });
  return {.bytes = *bytes, .owner = bytes};
}

}  // namespace gradwire::training::host
