// The work descriptors of NCCL 2.28 to 2.32, each of which is one channel's part of an operation.
#pragma once

#include "block.h"
#include "channel.h"
#include "collective.h"

namespace cuda_on_cpu {

/// A row of NCCL's table of device functions.
struct DeviceFunction {
  enum class Algorithm { ring, tree, pat };
  /// In NCCL's order.
  enum class Arithmetic { sum, product, min_or_max, scaled_sum };

  /// Throws if that function is not implemented. `table` is ncclDevFuncRowToId.
  static DeviceFunction find(const Layout& layout, Address table, int id);

  Collective::Kind kind;
  Arithmetic arithmetic;
  int type;
  Algorithm algorithm;
  Protocol protocol;
};

inline constexpr std::size_t kTransferBytes = 48;
inline constexpr std::size_t kBroadcastBytes = 48;

/// `work` is an ncclDevWorkColl.
void add_collective(Stages& stages, const Channel& channel, const Layout::Work& layout,
                    Address work, const DeviceFunction& function);

/// `work` is an ncclDevWorkP2p, which holds a send and a receive.
void add_transfer(Stage& stage, const Channel& channel, Address work);

/// `works` is an array of ncclDevWorkBcast: a group of broadcasts with different roots.
Block merged_broadcasts(const Channel& channel, std::span<std::byte> works, Protocol protocol);

}  // namespace cuda_on_cpu
