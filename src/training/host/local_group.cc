#include "training/host/local_group.h"

#include <algorithm>
#include <numeric>

#include "exchange/exact/settings.h"
#include "methods/policy/method.h"
#include "methods/state.h"
#include "training/nodes.h"

namespace gradwire::training::host {
namespace {

bool is_policy(const LossyState& state) {
  const lossy::LossyMethod& method = exchange::LossyParameters::of(state).methods.base();
  return dynamic_cast<const lossy::PolicyMethod*>(&method) != nullptr;
}

std::vector<std::uint64_t> sizes_of(const std::vector<LossyTensor>& tensors) {
  std::vector<std::uint64_t> sizes;
  sizes.reserve(tensors.size());
  for (const LossyTensor& tensor : tensors)
    sizes.push_back(exchange::count_elements({{.shape = tensor.shape}}));
  return sizes;
}

}  // namespace

LocalGroup choose_group(const LossyState& state, const std::vector<LossyTensor>& tensors,
                        unsigned rank, std::vector<std::uint32_t> nodes, bool may_slice) {
  LocalGroup group{.rank = rank, .nodes = std::move(nodes), .coders = {}};
  if (group.node_count() == 1 || is_policy(state))
    std::iota(group.nodes.begin(), group.nodes.end(), 0U);
  const exchange::Topology topology(group.nodes, static_cast<unsigned>(group.nodes.size()));
  group.slices = state.spans_model() ? 1 : topology.smallest_node();
  std::vector<bool> can_slice;
  can_slice.reserve(tensors.size());
  for (const LossyTensor& tensor : tensors)
    can_slice.push_back(may_slice && !tensor.exact && state.can_slice(tensor, group.slices));
  group.coders =
      choose_coders(sizes_of(tensors), can_slice, group.slices, CoderOrder::largest_first);
  return group;
}

}  // namespace gradwire::training::host
