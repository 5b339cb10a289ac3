// A path as the user means it.
#pragma once

#include <string>

namespace gradwire::cli {

/// Expands ~ and ~USER, which a shell does not do in `--chain=~/x` or in quotes, unless the path
/// exists as it is written. Turns a file:// URL into its path, and /dev/stdin and /dev/stdout into
/// "-". Throws Error(invalid_argument) for any other URL.
std::string resolve_path_argument(std::string path);

}  // namespace gradwire::cli
