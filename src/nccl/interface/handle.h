// The handle that NCCL carries from a listening rank to the rank that connects to it.
#pragma once

#include "nccl/interface/interface.h"
#include "transport/setup/handshake.h"

namespace gradwire::nccl {

void write_handle(const transport::Endpoint& endpoint, std::span<std::uint8_t, kHandleBytes> out);
/// Throws Error(transport), which names the peer if it can, for the handle of another transport.
transport::Endpoint read_handle(std::span<const std::uint8_t, kHandleBytes> handle);

}  // namespace gradwire::nccl
