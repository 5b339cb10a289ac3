// Whether sending NCCL's traffic over this transport could undo NCCL's own encryption.
//
// From 2.32.3 on, ncclSetEncryption() gives NCCL a key for its sockets. NCCL tells nobody whether
// it has one, so the rule goes by the build, which also makes it the same on all ranks that share
// the build. Every build has the function, but only those with a TLS backend can use a key.
#pragma once

namespace gradwire::transport {

inline constexpr const char* kCleartextVariable = "GRADWIRE_NCCL_CLEARTEXT";

/// Whether the process has loaded a build of NCCL that can encrypt, and the user has not allowed
/// clear text. `nccl_code` is any address in NCCL, which also finds one that is linked statically.
bool must_respect_nccl_encryption(const void* nccl_code = nullptr);

}  // namespace gradwire::transport
