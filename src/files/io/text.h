// Paths and bytes as text, and numbers in messages.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>

namespace gradwire::files {

/// True for "-", which stands for stdin and stdout.
inline bool is_standard_stream(std::string_view path) { return path == "-"; }

/// Ignores case; `extension` is in lower case.
bool has_extension(std::string_view path, std::string_view extension);

inline std::string_view as_text(std::span<const std::uint8_t> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

inline std::span<const std::uint8_t> as_bytes(std::string_view text) {
  return {reinterpret_cast<const std::uint8_t*>(text.data()), text.size()};
}

/// 1234567 -> "1,234,567".
std::string with_separators(std::uint64_t number);

/// "10 x 20"; "scalar" without dimensions.
std::string shape_text(std::span<const std::uint64_t> shape);

}  // namespace gradwire::files
