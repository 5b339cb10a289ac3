// Text from a format string.
// In: a format string of fmt and its arguments.
// Out: text.
// Assumes: nothing. fmt's formatting is compiled once, in formatted.cc, which halves the build.
#pragma once

#include <string>

#include <fmt/core.h>
// From release 12.2 on, core.h lacks the formatters of strings, which must be declared before any
// file of a unity build formats one.
#if FMT_VERSION >= 120200
#include <fmt/format.h>
#endif

namespace gradwire {

std::string format_erased(fmt::string_view format, fmt::format_args arguments);

template <typename... Args>
std::string formatted(fmt::format_string<Args...> format, Args&&... args) {
#if FMT_VERSION >= 120200
  return format_erased(format.get(), fmt::make_format_args(args...));
#else
  return format_erased(format, fmt::make_format_args(args...));
#endif
}

template <typename Range>
std::string joined(const Range& items, const char* separator) {
  std::string text;
  const char* before = "";
  for (const auto& item : items) {
    text += formatted("{}{}", before, item);
    before = separator;
  }
  return text;
}

}  // namespace gradwire
