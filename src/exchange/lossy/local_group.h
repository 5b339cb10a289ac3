// A lossy mean in which nodes take the place of ranks. Each tensor is summed onto one rank of every
// node, these exchange it by the method, and each hands the mean to the rest of its node.
#pragma once

#include "exchange/exact/routed.h"
#include "exchange/lossy/work.h"
#include "gradwire/lossy.h"

namespace gradwire::exchange {

class LocalGroupBucket {
 public:
  /// Starts the exchange among the nodes of the packed tensors in `data`.
  using StartInner = std::function<std::unique_ptr<Exchange>(std::uint8_t* data)>;

  /// `lanes`: for each of `tensors`, the local rank that codes it; every node must have that one.
  LocalGroupBucket(const std::vector<LossyPart>& tensors, std::span<const std::uint32_t> lanes,
                   DType dtype, const Topology& topology, unsigned rank);

  /// For a reduce-scatter among nodes of equal size. Each rank's shard of `elements` is summed onto
  /// its counterparts, and stays where it is in `data`. Nothing is handed out afterwards.
  LocalGroupBucket(std::uint64_t elements, DType dtype, const Topology& topology, unsigned rank);

  /// This rank's tensors, one behind the other.
  const std::vector<LossyPart>& packed() const noexcept { return packed_; }
  std::unique_ptr<Exchange> start(std::span<std::uint8_t> data, const Place& place,
                                  StartInner start_inner);

 private:
  class Phases;

  unsigned rank_;
  bool scatters_ = false;
  Roles roles_;
  RoutedBucket bucket_;
  RouteTable table_;
  std::vector<LossyPart> own_, packed_;
  Buffer copy_;  ///< empty if this rank's tensors are adjacent in the bucket
};

}  // namespace gradwire::exchange
