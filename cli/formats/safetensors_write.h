// Pieces of the header of a .safetensors file.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace gradwire::cli {

/// What such a file begins with: the text's length, the text, blanks up to a multiple of 8 bytes.
std::vector<std::uint8_t> with_length(std::string text);

/// Replaces invalid sequences by U+FFFD.
std::string valid_utf8(const std::string& text);

}  // namespace gradwire::cli
