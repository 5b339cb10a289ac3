// Tells a later version of a file from a compressed file that has nothing to do with it.
#pragma once

#include "formats/source.h"

namespace gradwire::cli {

/// Whether a frame without deltas, and so without a hash of its old version, resembles `old`: it
/// has mostly the same tensor names, or similar values under other names. It may drop buffers or
/// tied copies, but must keep half of the model's elements. Optimizer state does not count.
bool may_be_later_version(const FrameFile& frame, const Source& old);

}  // namespace gradwire::cli
