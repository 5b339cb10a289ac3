// The mean of a bucket by a lossy method. The sums within a node go through shared memory.
#pragma once

#include "gradwire/lossy.h"
#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

/// Returns the mean of a lossy bucket, which must outlive it. Throws invalid_argument unless the
/// bucket belongs to this rank.
std::unique_ptr<Collective> start_lossy(Context& context, LossyBucket& bucket,
                                        std::span<std::uint8_t> data, const LossyStep& facts);

}  // namespace gradwire::mpi
