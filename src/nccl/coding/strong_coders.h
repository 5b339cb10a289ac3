// The coders for slow links: level 2, and the delta of the library's files.
#pragma once

#include "base/bytes.h"
#include "gradwire/dtype.h"

namespace gradwire::nccl {

/// Each encoder returns a body that stays valid until this thread calls it again.
ByteSpan encode_strong_tensor(ByteSpan data, DType dtype);
/// The block has an even size, and `before` has the same. Its fast delta has `fast_bytes`.
ByteSpan encode_strong_delta(ByteSpan before, ByteSpan block, std::size_t fast_bytes);

/// Replaces the earlier version in `block`. Returns false if the delta was made from another one,
/// as far as that shows, and throws Error if its header is malformed.
bool apply_strong_delta(ByteSpan delta, std::span<std::uint8_t> block);

}  // namespace gradwire::nccl
