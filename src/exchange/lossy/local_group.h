// A lossy mean in which nodes take the place of ranks. Each tensor has one coder on every node, and
// a very large one may be cut into slices that have one each. A step has up to four stages:
//
//   1. The node's gradients are summed onto their coders, unless the caller has done that.
//   2. The slices of a tensor agree on how many elements each of them selects.
//   3. Every coder exchanges its tensors with its counterparts on the other nodes, by the method.
//   4. The coders hand the means to the rest of their node: whole, or to each rank its shard.
#pragma once

#include "exchange/exact/routed.h"
#include "exchange/lossy/mean_reader.h"
#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// A tensor of a bucket, or a slice of one.
struct BucketMember {
  LossyPart part;            ///< `first` counts in the whole bucket; a foreign slice has no coder
  std::size_t tensor = 0;    ///< its number in the bucket
  std::uint64_t offset = 0;  ///< of a slice, in its tensor
  std::uint32_t lane = 0;    ///< the local rank that codes it
  bool is_slice = false;
};

/// The elements of a member that lie in a rank's shard; see LossyBucket::reduce_added. The offset
/// counts from the start of the tensor's shard.
MeanRange shard_range(const BucketMember& member, std::uint64_t shard_elements, unsigned rank);

/// Multiplies a rank's terms, so that the mean of the nodes' sums is that over the ranks.
void weigh_for_node(DType dtype, std::span<std::uint8_t> data, const Topology& topology);

class LocalGroupBucket {
 public:
  /// The members must outlive it.
  LocalGroupBucket(std::span<const BucketMember> members, DType dtype, const Topology& topology,
                   unsigned rank);
  /// For a reduce-scatter among nodes of equal size. Each rank's shard of `elements` is summed onto
  /// its counterparts, and there are no stages 2 and 4.
  LocalGroupBucket(std::uint64_t elements, DType dtype, const Topology& topology, unsigned rank);

  struct Step {
    /// The whole bucket, to be summed and handed out. If it is empty, the caller does both.
    std::span<std::uint8_t> data;
    /// If it is not empty, the caller has summed, and each rank is handed its shards.
    std::vector<std::uint64_t> shards;
  };
  /// `call` and `among_nodes` are for this rank's tensors, of which there may be none.
  std::unique_ptr<Exchange> start(Step step, const LossyCall& call,
                                  const ExchangeFactory& among_nodes);

 private:
  class Stages;

  std::span<const BucketMember> members_;
  unsigned rank_;
  Roles roles_;
  RoutedBucket bucket_;
  RouteTable table_;
};

}  // namespace gradwire::exchange
