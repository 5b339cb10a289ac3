#include "mpi/collectives/lossy_allreduce.h"

#include "base/fail.h"
#include "methods/node_stages.h"
#include "mpi/collectives/multiplexed.h"
#include "mpi/collectives/shared_sum.h"

namespace gradwire::mpi {
namespace {

using exchange::NodeStages;

/// A group that the caller has filled in, or that comes from a checkpoint, may have other nodes.
bool has_shared_nodes(const LossyBucket& bucket, const Communicator& communicator) {
  const exchange::Topology* const group = NodeStages::topology_of(bucket);
  if (group == nullptr || group->is_flat() || !communicator.shares_memory()) return false;
  for (unsigned rank = 0; rank < communicator.world(); ++rank)
    if (group->node_of(rank) != communicator.topology().node_of(rank)) return false;
  return true;
}

}  // namespace

std::unique_ptr<Collective> start_lossy(Context& context, LossyBucket& bucket,
                                        std::span<std::uint8_t> data, const LossyStep& facts) {
  const Communicator& communicator = *context.communicator;
  if (bucket.group_rank() != communicator.rank() || bucket.group_world() != communicator.world()) {
    fail(ErrorKind::invalid_argument,
         "bucket: its state belongs to rank {} of {}, but this is rank {} of {}",
         bucket.group_rank(), bucket.group_world(), communicator.rank(), communicator.world());
  }
  const bool is_shared = has_shared_nodes(bucket, communicator);
  auto among_parties = std::make_unique<Multiplexed>(context, [=, &bucket, step = context.number] {
    std::vector<std::unique_ptr<Exchange>> made;
    made.push_back(is_shared ? NodeStages::reduce_sums(bucket, data, step, facts)
                             : bucket.reduce(data, step, facts));
    return made;
  });
  if (!is_shared) return among_parties;

  const Addition addition{.rule = {.dtype = NodeStages::dtype_of(bucket), .mean = false}};
  const auto coders = std::make_shared<Ownership>(communicator.node().size());
  for (const exchange::BucketMember& member : NodeStages::members_of(bucket))
    coders->give(member.lane, member.part.first * addition.width(),
                 member.part.n * addition.width());
  const auto half = [&](SharedSum::Halves halves) {
    return std::make_unique<SharedSum>(context, addition, *coders, Buffers::in_place(data), halves);
  };
  auto sequence = std::make_unique<Sequence>();
  sequence->then([=, &communicator, kept = coders] {
    exchange::weigh_for_node(addition.rule.dtype, data, communicator.topology());
  });
  sequence->then(half(SharedSum::Halves::sums));
  sequence->then(std::move(among_parties));
  sequence->then(half(SharedSum::Halves::results));
  return sequence;
}

}  // namespace gradwire::mpi
