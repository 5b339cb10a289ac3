// Small runs of the kernels on made-up gradients, before a job relies on them.
#pragma once

#include "device/device.h"

namespace gradwire::device {

/// Runs every kernel, and compares the results with the host's. Throws Error(unsupported).
///
/// This also loads them. CUDA would otherwise do that at their first launch, where it may wait for
/// a running kernel of NCCL that waits for this rank.
void check_kernels(Device& device, Stream stream);

/// Returns the seconds that it takes to encode a byte, and to decode and add it.
double measure_kernels(Device& device, Stream stream);

}  // namespace gradwire::device
