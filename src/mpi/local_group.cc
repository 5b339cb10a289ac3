// local_group of gradwire/mpi.h.
#include "mpi/local_group.h"

#include <algorithm>
#include <numeric>

#include "base/bytes.h"
#include "base/formatted.h"
#include "base/hash.h"
#include "exchange/exact/settings.h"
#include "exchange/protocol/topology.h"
#include "methods/policy/method.h"
#include "methods/state.h"
#include "mpi/channel.h"
#include "training/nodes.h"

namespace gradwire::mpi {
namespace {

std::string describe(const LossyState& state, const std::vector<LossyTensor>& tensors) {
  std::string list;
  for (const LossyTensor& tensor : tensors)
    list += formatted("{} {} {}\n", tensor.name, joined(tensor.shape, "x"), tensor.exact);
  return formatted("method {}\ntensors {}, hash {:016x}", state.spec(), tensors.size(),
                   hash64(bytes_of(list)));
}

bool is_policy(const LossyState& state) {
  const lossy::LossyMethod& method = exchange::LossyParameters::of(state).methods.base();
  return dynamic_cast<const lossy::PolicyMethod*>(&method) != nullptr;
}

unsigned smallest_node(const std::vector<std::uint32_t>& nodes) {
  const exchange::Topology topology(nodes, static_cast<unsigned>(nodes.size()));
  std::size_t smallest = nodes.size();
  for (unsigned node = 0; node < topology.count(); ++node)
    smallest = std::min(smallest, topology.members(node).size());
  return static_cast<unsigned>(smallest);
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
                        unsigned rank, std::vector<std::uint32_t> nodes) {
  LocalGroup group{.rank = rank, .nodes = std::move(nodes), .coders = {}};
  if (group.node_count() == 1 || is_policy(state))
    std::iota(group.nodes.begin(), group.nodes.end(), 0U);
  group.slices = state.spans_model() ? 1 : smallest_node(group.nodes);
  std::vector<bool> can_slice;
  can_slice.reserve(tensors.size());
  for (const LossyTensor& tensor : tensors)
    can_slice.push_back(!tensor.exact && state.can_slice(tensor, group.slices));
  group.coders = training::choose_coders(sizes_of(tensors), can_slice, group.slices,
                                         training::CoderOrder::largest_first);
  return group;
}

LocalGroup local_group(MPI_Comm comm, std::string_view spec,
                       const std::vector<LossyTensor>& tensors) {
  const std::shared_ptr<Channel> channel = Channel::of(comm);
  std::optional<LossyState> method;
  const std::vector<NodeIdentity> identities = channel->meet(make_call("local_group", [&] {
    sizes_of(tensors);  // All ranks must hear of a shape that cannot be.
    return describe(method.emplace(spec, 0, 1), tensors);
  }));
  const LossyState& state = method.value();  // NOLINT(*-optional-access): meet() has not thrown
  return choose_group(state, tensors, channel->group().rank, find_nodes(identities));
}

}  // namespace gradwire::mpi
