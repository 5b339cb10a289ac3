// Puts a file together from the entries of an archive.
#pragma once

#include <functional>

#include "files/formats/frame_file.h"

namespace gradwire::files {

/// Passes the file's bytes to `write`. An entry stays in memory until its last byte is written.
void read_segments(const FrameFile& frame, const LayoutFile& file,
                   const std::function<void(ByteSpan)>& write);

}  // namespace gradwire::files
