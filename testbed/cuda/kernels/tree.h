#pragma once

#include "block.h"
#include "channel.h"
#include "collective.h"

namespace cuda_on_cpu {

/// A channel's share of an all-reduce, in which partial results move up a tree while final ones
/// move down.
Stage tree_all_reduce(const Channel& channel, Protocol protocol, const Collective& call,
                      const Share& share);

}  // namespace cuda_on_cpu
