// Lets a transport make the first and the last stage of a lossy mean with a LocalGroup by itself,
// as through shared memory. See exchange/lossy/local_group.h.
#pragma once

#include "exchange/lossy/local_group.h"
#include "gradwire/lossy.h"

namespace gradwire::exchange {

struct NodeStages {
  /// It is null unless the bucket has a group that is not `is_summed`.
  static const Topology* topology_of(const LossyBucket& bucket);
  static std::span<const BucketMember> members_of(const LossyBucket& bucket);
  static DType dtype_of(const LossyBucket& bucket);
  /// LossyBucket::reduce for `data` in which this rank's members hold their node's sums, of terms
  /// that have been through `weigh_for_node`. In the end only these hold means.
  static std::unique_ptr<Exchange> reduce_sums(LossyBucket& bucket, std::span<std::uint8_t> data,
                                               std::uint32_t step, const LossyStep& facts);
};

}  // namespace gradwire::exchange
