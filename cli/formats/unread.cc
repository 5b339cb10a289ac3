#include "formats/unread.h"

#include <algorithm>

#include <fmt/format.h>

#include "io/errors.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

void warn_of_unread(const Source& source, const std::string& path) {
  if (source.unread.empty()) return;
  const std::size_t more = source.unread.size() - 1;
  report(shown_input(path),
         fmt::format("warning: {}{} (taken as plain bytes)", source.unread.front().what(),
                     more == 0 ? "" : fmt::format(", and {} more", more)));
}

void refuse_unread(const Source& source, std::initializer_list<ErrorKind> kinds,
                   const std::string& advice) {
  for (const Error& error : source.unread) {
    if (std::ranges::count(kinds, error.kind()) == 0) continue;
    // No option raises such a limit.
    fail(error.kind() == ErrorKind::limit ? ErrorKind::unsupported : error.kind(),
         fmt::format("{}; {}", error.what(), advice));
  }
}

}  // namespace gradwire::cli
