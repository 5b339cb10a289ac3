#pragma once

#include "block.h"
#include "channel.h"
#include "collective.h"

namespace cuda_on_cpu {

/// Appends a channel's share of an all-gather or a reduce-scatter with parallel aggregated trees
/// (PAT). Each connection gets as many messages as NCCL's proxy expects, with the same
/// chunks. The order of the chunks, and so of the additions, can differ from that of NCCL's kernel.
void add_pat(Stages& stages, const Channel& channel, const Collective& call, const Share& share);

}  // namespace cuda_on_cpu
