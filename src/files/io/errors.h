// Errors of the code that reads and writes files.
#pragma once

#include <string>
#include <string_view>
#include <utility>

#include "gradwire/error.h"

namespace gradwire::files {

/// A failed system call. Its message names the file, which `path` repeats for programs.
struct SystemError : Error {
  SystemError(const std::string& message, int error, std::string file)
      : Error(ErrorKind::io, message), number(error), path(std::move(file)) {}

  int number;
  std::string path;
};

/// Throws Error.
[[noreturn]] void fail(ErrorKind kind, const std::string& message);

/// Throws SystemError: "WHAT: No such file or directory".
[[noreturn]] void fail_errno(const std::string& what, int error, const std::string& path = "");

/// The text with control characters escaped, so that a hostile name cannot drive the terminal.
std::string printable(std::string_view text);

/// A tensor's name as messages show it: quoted, printable, cut when very long.
std::string in_quotes(std::string_view name);

}  // namespace gradwire::files
