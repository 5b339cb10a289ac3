// Level 0 as the transport's codec, for pieces of unknown data type.
#pragma once

#include "transport/context.h"

namespace gradwire::nccl {

/// A payload is the body of a one-dimensional tensor without checksums, as in an archive.
transport::Codec piece_codec();

}  // namespace gradwire::nccl
