// What commands do about the parts of a file that could not be read as tensors.
#pragma once

#include <initializer_list>
#include <string>

#include "formats/source.h"

namespace gradwire::cli {

/// One line on stderr if there are such parts, and one if the source has notes.
void warn_of_unread(const Source& source, const std::string& path);

/// Throws the first one of these kinds, followed by the advice.
void refuse_unread(const Source& source, std::initializer_list<ErrorKind> kinds,
                   const std::string& advice);

}  // namespace gradwire::cli
