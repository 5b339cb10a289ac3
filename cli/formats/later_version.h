// Tells a later version of a file from a compressed file that has nothing to do with it.
#pragma once

#include "formats/source.h"

namespace gradwire::cli {

/// Whether a frame without deltas, and so without a hash of its old version, is of the kind of
/// `old`: both have tensors or neither has, and a lone array resembles the old one.
bool may_be_later_version(const FrameFile& frame, const Source& old);

/// The tensors of `old` that `next` lacks, also under the name that a wrapper would give them.
std::vector<std::string> vanishing_tensors(const Source& old, const Source& next);

}  // namespace gradwire::cli
