#include "io/path_argument.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <charconv>
#include <cstdlib>
#include <pwd.h>
#include <unistd.h>

#include <fmt/format.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

/// Also takes fsspec's chains, such as simplecache::s3://bucket.
bool is_url(const std::string& path) {
  const std::size_t end = path.find("://");
  const auto is_in_scheme = [](unsigned char c) {
    return std::isalnum(c) != 0 || c == '+' || c == '-' || c == ':' || c == '_';
  };
  return end != std::string::npos && std::ranges::all_of(path.substr(0, end), is_in_scheme);
}

/// Null for an unknown user.
const char* home_of(const std::string& user) {
  const char* const own = std::getenv("HOME");
  if (user.empty() && own != nullptr && *own != '\0') return own;
  const passwd* const entry = user.empty() ? ::getpwuid(::getuid()) : ::getpwnam(user.c_str());
  return entry == nullptr ? nullptr : entry->pw_dir;
}

std::string percent_decoded(const std::string& text) {
  std::string decoded;
  for (std::size_t at = 0; at < text.size(); ++at) {
    const char* const digits = text.data() + at + 1;
    unsigned byte = 0;
    const bool is_escape = text[at] == '%' && at + 2 < text.size() &&
                           std::from_chars(digits, digits + 2, byte, 16).ptr == digits + 2;
    decoded += is_escape && byte != 0 ? static_cast<char>(byte) : text[at];
    at += is_escape && byte != 0 ? 2 : 0;
  }
  return decoded;
}

/// A place that exists only under the name with the escapes is still found there.
std::string path_of_file_url(const std::string& escaped) {
  const std::string place = escaped.substr(0, escaped.find('/', escaped.rfind('%')));
  const bool is_literal =
      ::access(place.c_str(), F_OK) == 0 && ::access(percent_decoded(place).c_str(), F_OK) != 0;
  return is_literal ? escaped : percent_decoded(escaped);
}

}  // namespace

std::string resolve_path_argument(std::string path) {
  if (path.starts_with("file://localhost/")) path.replace(0, path.find('t') + 1, "file://");
  if (path.starts_with("file://")) path = path_of_file_url(path.substr(path.find('/') + 2));
  if (is_url(path)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("{} is a URL, and the command takes local paths only; copy or mount it, or "
                     "use WeightPublisher and WeightSubscriber in Python for a remote store",
                     in_quotes(path)));
  }
  constexpr std::array kStreams = {
      "/dev/stdin", "/dev/stdout", "/dev/fd/0", "/dev/fd/1", "/proc/self/fd/0", "/proc/self/fd/1",
  };
  if (std::ranges::count(kStreams, path) > 0) return "-";
  if (!path.starts_with('~') || ::access(path.c_str(), F_OK) == 0) return path;
  const std::size_t end = std::min(path.find('/'), path.size());
  if (const char* const home = home_of(path.substr(1, end - 1))) path.replace(0, end, home);
  return path;
}

}  // namespace gradwire::cli
