// local_group of gradwire/mpi.h. Checkpoints keep each tensor's residual on its coder, so a change
// to how the coders are chosen would keep jobs from resuming.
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

namespace gradwire::mpi {
namespace {

/// A tensor is sliced if it has this many elements, and a quarter of a rank's fair share.
constexpr std::uint64_t kLeastSliced = std::uint64_t{1} << 20U;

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

/// From the largest tensor down, each goes to the rank with the fewest elements so far.
std::vector<std::uint32_t> choose_coders(const LossyState& state,
                                         const std::vector<LossyTensor>& tensors, unsigned ranks) {
  const std::vector<std::uint64_t> sizes = sizes_of(tensors);
  const std::uint64_t total = std::reduce(sizes.begin(), sizes.end());
  const std::uint64_t least_sliced = std::max(kLeastSliced, total / 4 / ranks);
  std::vector<std::size_t> order(tensors.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::ranges::stable_sort(order, std::greater(), [&](std::size_t t) { return sizes[t]; });
  std::vector<std::uint32_t> coders(tensors.size());
  std::vector<std::uint64_t> loads(ranks);
  for (const std::size_t t : order) {
    if (sizes[t] >= least_sliced && !tensors[t].exact && state.can_slice(tensors[t], ranks)) {
      coders[t] = LocalGroup::kSliced;
      continue;
    }
    const auto idlest = std::ranges::min_element(loads);
    *idlest += sizes[t];
    coders[t] = static_cast<std::uint32_t>(idlest - loads.begin());
  }
  return coders;
}

}  // namespace

LocalGroup choose_group(const LossyState& state, const std::vector<LossyTensor>& tensors,
                        unsigned rank, std::vector<std::uint32_t> nodes) {
  LocalGroup group{.rank = rank, .nodes = std::move(nodes), .coders = {}};
  if (group.node_count() == 1 || is_policy(state))
    std::iota(group.nodes.begin(), group.nodes.end(), 0U);
  group.slices = state.spans_model() ? 1 : smallest_node(group.nodes);
  group.coders = choose_coders(state, tensors, group.slices);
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
