#include "io/errors.h"

#include <cstdio>
#include <exception>
#include <filesystem>
#include <new>

#include <fmt/format.h>

#include "io/progress.h"

namespace gradwire::cli {

int exit_code(ErrorKind kind) noexcept {
  switch (kind) {
    case ErrorKind::invalid_argument:
      return kExitUsage;
    case ErrorKind::io:
      return kExitIo;
    case ErrorKind::truncated:
    case ErrorKind::corrupt:
      return kExitCorrupt;
    case ErrorKind::unsupported:
      return kExitUnsupported;
    case ErrorKind::limit:
      return kExitLimit;
    case ErrorKind::transport:
      break;
  }
  return kExitInternal;
}

void report(const std::string& file, const std::string& message) {
  const std::string where = file.empty() ? "" : printable(file) + ": ";
  const std::string line = fmt::format("gradwire: {}{}\n", where, printable(message));
  write_lines(stderr, line);
}

const Listener& terminal() {
  static const Listener listener{
      .warn = [](auto& path, auto& text) { report(path, "warning: " + text); },
      .announce_wait = report,
  };
  return listener;
}

int guarded(const std::string& file, const std::function<void()>& work) {
  try {
    work();
    return kExitOk;
  } catch (const Error& error) {
    report(file, error.what());
    return exit_code(error.kind());
  } catch (const std::filesystem::filesystem_error& error) {
    const bool names_other = !error.path1().empty() && error.path1() != file;
    report(file, (names_other ? error.path1().string() + ": " : "") + error.code().message());
    return kExitIo;
  } catch (const MissingLibrary& error) {
    report(file, error.what());
    return kExitUnsupported;
  } catch (const std::bad_alloc&) {
    report(file, "out of memory");
    return kExitInternal;
  } catch (const std::exception& error) {
    report(file, fmt::format("internal error: {}", error.what()));
    return kExitInternal;
  }
}

}  // namespace gradwire::cli
