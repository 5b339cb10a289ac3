// Turns the habits of zstd and git into the commands and options that main.cc parses.
#pragma once

#include <map>
#include <string>
#include <vector>

namespace gradwire::cli {

/// The commands, each with its options, such as "--level" and "-o", and whether they take a value.
using Vocabulary = std::map<std::string, std::map<std::string, bool>>;

/// `help COMMAND` becomes `COMMAND --help`, and `-3` becomes `--level=3`. Without a command, -d, -t
/// and -l choose one, the default is to compress, and stdin is the default input. Throws
/// Error(invalid_argument), with a suggestion, for an unknown command.
std::vector<std::string> expand_shorthand(std::vector<std::string> arguments,
                                          const Vocabulary& vocabulary);

}  // namespace gradwire::cli
