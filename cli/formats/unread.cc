#include "formats/unread.h"

#include <algorithm>

#include <fmt/format.h>

#include "io/errors.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

void warn_of_unread(const Source& source, const std::string& path) {
  const auto warn = [&](std::string_view first, std::size_t count, std::string_view end) {
    report(shown_input(path),
           fmt::format("warning: {}{}{}", first,
                       count == 1 ? "" : fmt::format(", and {} more", count - 1), end));
  };
  if (!source.unread.empty())
    warn(source.unread.front().what(), source.unread.size(), " (taken as plain bytes)");
  if (!source.notes.empty()) warn(source.notes.front(), source.notes.size(), "");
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
