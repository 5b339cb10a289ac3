// Recognizes what NCCL's messages hold. No call of the plugin interface names a data type or a
// protocol, so both are read from the bytes.
#pragma once

#include <optional>

#include "gradwire/dtype.h"
#include "transport/connection/sender.h"

namespace gradwire::nccl {

/// Returns bf16, f16 or f32, or nothing if a sample of the piece looks incompressible. A wrong
/// guess costs bytes, but never changes what the receiver gets.
std::optional<DType> guess_dtype(ByteSpan piece);

/// Under the protocols LL and LL128 the GPU polls flags in the receive buffer while it is being
/// written. Every such message is marked as polled. A constant tensor looks the same, and is marked
/// too.
transport::SendOptions send_options(ByteSpan message);

}  // namespace gradwire::nccl
