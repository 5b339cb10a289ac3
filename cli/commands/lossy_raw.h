// Keeps lossy compression from changing a header or text that --dtype has declared to be values.
// A command that leaves such a file exact anyway is not refused.
#pragma once

#include <string>

#include "formats/source.h"

namespace gradwire::cli {

/// Throws Error(invalid_argument) if the source was read as raw floats, but is something else.
void refuse_false_array(const Source& source);

/// Does the same only if `method` would change the source, or fail on its values.
void refuse_false_array(const Source& source, const std::string& method);

/// Returns a line that says how a raw source is read, or "" for any other.
std::string raw_array_note(const Source& source);

}  // namespace gradwire::cli
