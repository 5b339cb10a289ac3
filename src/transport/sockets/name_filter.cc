#include "transport/sockets/name_filter.h"

#include <algorithm>
#include <string>

namespace gradwire::transport {
namespace {

/// Removes and returns the text up to the first separator.
std::string_view take_until(std::string_view& text, char separator) {
  const std::string_view front = text.substr(0, text.find(separator));
  text.remove_prefix(std::min(front.size() + 1, text.size()));
  return front;
}

}  // namespace

bool passes_filter(std::string_view filter, std::string_view name, std::optional<int> port) {
  const bool is_inverted = filter.starts_with('^');
  if (is_inverted) filter.remove_prefix(1);
  const bool is_exact = filter.starts_with('=');
  if (is_exact) filter.remove_prefix(1);
  bool is_empty = true;
  while (!filter.empty()) {
    std::string_view entry = take_until(filter, ',');
    const std::string_view prefix = take_until(entry, ':');
    const std::string_view listed_port = take_until(entry, ':');
    if (prefix.empty()) continue;
    is_empty = false;
    const bool has_port = !port || listed_port.empty() || listed_port == std::to_string(*port);
    if (has_port && (is_exact ? name == prefix : name.starts_with(prefix))) return !is_inverted;
  }
  return is_empty != is_inverted;
}

}  // namespace gradwire::transport
