#include "training/host/resharding.h"

#include <algorithm>
#include <array>

#include "base/fail.h"
#include "exchange/protocol/topology.h"
#include "methods/row_slice.h"
#include "training/host/local_group.h"

namespace gradwire::mpi {
namespace {

constexpr std::array kElementArrays{
    LossyArray::residual,
    LossyArray::momentum,
    LossyArray::mean_residual,
    LossyArray::mean_momentum,
};

/// What one rank of a node keeps of a sliced tensor.
struct TensorSlice {
  TensorSlice(const LossyTensor& whole, unsigned index, unsigned slices) : tensor(whole) {
    const lossy::RowSlice rows(whole.shape.front(), index, slices);
    tensor.shape.front() = rows.count;
    first = rows.first;
    for (std::size_t axis = 1; axis < whole.shape.size(); ++axis) first *= whole.shape[axis];
  }

  LossyTensor tensor;
  std::uint64_t first = 0;  ///< This counts elements.
};

exchange::Topology topology_of_group(const LocalGroup& group) {
  return {group.nodes, static_cast<unsigned>(group.nodes.size())};
}

/// Reads an old job's states by node.
class OldJob {
 public:
  OldJob(const SavedJob& job, std::string_view spec, const std::vector<LossyTensor>& tensors)
      : job_(&job),
        spec_(spec),
        tensors_(&tensors),
        first_bytes_(job.read(0)),
        first_(SavedAverager::parse(first_bytes_)) {
    if (first_.group.nodes.size() != job.ranks) {
      fail(ErrorKind::invalid_argument, "{} states are given, but their job had {} ranks",
           job.ranks, first_.group.nodes.size());
    }
  }

  const SavedAverager& first() const noexcept { return first_; }

  /// Returns one rank's state of the method.
  LossyState state_of(unsigned rank) const {
    const Bytes bytes = rank == 0 ? Bytes() : job_->read(rank);
    const SavedAverager saved = rank == 0 ? first_ : SavedAverager::parse(bytes);
    const LocalGroup& group = saved.group;
    if (group.rank != rank) {
      fail(ErrorKind::invalid_argument, "state {} is that of rank {}; list them by rank", rank,
           group.rank);
    }
    if (saved.steps != first_.steps || saved.history.trace != first_.history.trace ||
        group.nodes != first_.group.nodes || group.coders != first_.group.coders) {
      fail(ErrorKind::invalid_argument, "states 0 and {} are of different steps or runs", rank);
    }
    LossyState state(spec_, group.node(), group.node_count());
    state.load(saved.state);
    return state;
  }

  /// Returns the state that a node would have saved as a single rank.
  Bytes whole_state(unsigned node) const {
    const LocalGroup& group = first_.group;
    const exchange::Topology topology = topology_of_group(group);
    const auto& members = topology.members(node);
    if (std::ranges::all_of(group.coders, [](std::uint32_t coder) { return coder == 0; }))
      return state_of(members[0]).save();
    LossyState whole(spec_, node, topology.count());
    for (unsigned lane = 0; lane < members.size(); ++lane) {
      LossyState own = state_of(members[lane]);
      if (lane == 0) whole.load(whole.without_tensors(own.save()));
      for (std::size_t t = 0; t < tensors_->size(); ++t) {
        const LossyTensor& tensor = (*tensors_)[t];
        whole.add_tensor(tensor);
        if (group.coders[t] == lane) {
          own.add_tensor(tensor);
          whole.copy_tensor(own, tensor.name);
        } else if (group.coders[t] == LocalGroup::kSliced && lane < group.slices) {
          paste(own, TensorSlice(tensor, lane, group.slices), whole);
        }
      }
    }
    return whole.save();
  }

 private:
  static void paste(LossyState& from, const TensorSlice& slice, LossyState& whole) {
    from.add_tensor(slice.tensor);
    for (const LossyArray kind : kElementArrays) {
      const std::span<const float> values = from.array(slice.tensor.name, kind);
      if (values.empty()) continue;
      std::ranges::copy(values,
                        whole.writable_array(slice.tensor.name, kind).subspan(slice.first).begin());
    }
  }

  const SavedJob* job_;
  std::string_view spec_;
  const std::vector<LossyTensor>* tensors_;
  Bytes first_bytes_;
  SavedAverager first_;
};

/// Returns a rank's part of its node's state.
Bytes own_part(Bytes of_node, std::string_view spec, const std::vector<LossyTensor>& tensors,
               const LocalGroup& group) {
  const unsigned lane = topology_of_group(group).local_rank(group.rank);
  if (std::ranges::all_of(group.coders, [&](std::uint32_t coder) { return coder == lane; }))
    return of_node;
  LossyState whole(spec, group.node(), group.node_count());
  LossyState own(spec, group.node(), group.node_count());
  whole.load(of_node);
  own.load(own.without_tensors(of_node));
  for (std::size_t t = 0; t < tensors.size(); ++t) {
    const std::string& name = tensors[t].name;
    whole.add_tensor(tensors[t]);
    if (group.coders[t] == lane) {
      own.add_tensor(tensors[t]);
      own.copy_tensor(whole, name);
    } else if (group.coders[t] == LocalGroup::kSliced && lane < group.slices) {
      const TensorSlice slice(tensors[t], lane, group.slices);
      own.add_tensor(slice.tensor);
      for (const LossyArray kind : kElementArrays) {
        const std::span<const float> values = whole.array(name, kind);
        if (values.empty()) continue;
        const std::span<float> part = own.writable_array(name, kind);
        std::ranges::copy(values.subspan(slice.first, part.size()), part.begin());
      }
    }
  }
  return own.save();
}

}  // namespace

Bytes reshard(const SavedJob& job, std::string_view spec, const std::vector<LossyTensor>& tensors,
              unsigned rank, const std::vector<std::uint32_t>& nodes) {
  const OldJob old(job, spec, tensors);
  // A state of an earlier release brings its defaults, which decide what may be sliced.
  const auto [group, method_steps] = [&] {
    const LossyState state = old.state_of(0);
    return std::pair(choose_group(state, tensors, rank, nodes), state.step());
  }();
  if (group.nodes == old.first().group.nodes) return job.read(rank);

  const unsigned old_nodes = old.first().group.node_count();
  std::vector<Bytes> inherited;
  for (unsigned node = group.node(); node < old_nodes; node += group.node_count())
    inherited.push_back(old.whole_state(node));
  if (inherited.empty()) inherited.push_back(old.whole_state(group.node() % old_nodes));
  Bytes of_node = LossyState::inherit(inherited, group.node(), group.node_count());
  inherited.clear();

  SavedAverager saved = old.first();
  saved.steps = saved.steps.value_or(method_steps);
  saved.group = group;
  saved.history.sizes.clear();  // These describe the gradients of an old rank.
  Bytes bytes = saved.head();
  ByteWriter(bytes).bytes(own_part(std::move(of_node), spec, tensors, group));
  return bytes;
}

}  // namespace gradwire::mpi
