#pragma once

#include "lossless/repeats/chunked_tensor.h"

namespace gradwire::lossless {

/// Appends a frame of pipeline `repeats`, or with `in_archive` a body. Each chunk takes the smaller
/// of its two kinds.
void write_repeats(const ChunkedTensor& tensor, const CompressOptions& options, bool in_archive,
                   Bytes& out);

}  // namespace gradwire::lossless
