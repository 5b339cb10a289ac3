// Exit codes, and errors that name the file they concern.
#pragma once

#include <functional>
#include <stdexcept>
#include <string>

#include "files/io/errors.h"
#include "files/io/listener.h"
#include "library.h"

namespace gradwire::cli {

/// Documented in docs/guide/files.md and in --help; they never change.
enum ExitCode : int {
  kExitOk = 0,
  kExitUsage = 1,
  kExitIo = 2,
  kExitCorrupt = 3,
  kExitUnsupported = 4,
  kExitLimit = 5,
  kExitInternal = 6,
};

/// This is not an Error, because callers take those for a fault of the file and go on.
struct MissingLibrary : std::runtime_error {
  using std::runtime_error::runtime_error;
};

/// The exit code of an error of this kind.
int exit_code(ErrorKind kind) noexcept;

/// Prints "gradwire: FILE: message" on stderr; without FILE when that is empty.
void report(const std::string& file, const std::string& message);

/// Reports warnings and waiting on stderr.
const Listener& terminal();

/// Runs the work; reports what it throws. Returns the exit code.
int guarded(const std::string& file, const std::function<void()>& work);

}  // namespace gradwire::cli
