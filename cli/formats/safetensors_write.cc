#include "formats/safetensors_write.h"

#include <nlohmann/json.hpp>

namespace gradwire::cli {

std::string valid_utf8(const std::string& text) {
  const std::string quoted =
      nlohmann::json(text).dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
  return nlohmann::json::parse(quoted).get<std::string>();
}

std::vector<std::uint8_t> with_length(std::string text) {
  constexpr std::size_t kAlignment = 8;
  text.append((kAlignment - text.size() % kAlignment) % kAlignment, ' ');
  std::vector<std::uint8_t> header;
  for (unsigned i = 0; i < 8; ++i) {
    header.push_back(static_cast<std::uint8_t>(std::uint64_t{text.size()} >> (8 * i)));
  }
  header.insert(header.end(), text.begin(), text.end());
  return header;
}

}  // namespace gradwire::cli
