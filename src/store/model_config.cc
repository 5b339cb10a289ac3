#include "store/model_config.h"

#include <nlohmann/json.hpp>

#include "base/fail.h"

namespace gradwire::versioning {
namespace {

/// Python writes NaN and Infinity, which JSON lacks. Outside of strings they become 0.
std::string with_finite_numbers(std::string_view text) {
  std::string result;
  bool is_in_string = false;
  for (std::size_t at = 0; at < text.size(); ++at) {
    const std::string_view rest = text.substr(at);
    if (!is_in_string && (rest.starts_with("NaN") || rest.starts_with("Infinity"))) {
      result += '0';
      at += rest.front() == 'N' ? 2 : 7;
      continue;
    }
    if (rest.front() == '"') is_in_string = !is_in_string;
    result += rest.substr(0, rest.front() == '\\' ? 2 : 1);
    if (rest.front() == '\\') ++at;
  }
  return result;
}

}  // namespace

std::string configured_weights(std::string_view config, const std::filesystem::path& path) {
  constexpr const char* kKey = "transformers_weights";
  if (config.find(kKey) == std::string_view::npos) return "";
  const auto parsed = nlohmann::json::parse(with_finite_numbers(config), nullptr, false);
  if (parsed.is_discarded())
    fail(ErrorKind::corrupt, "{} is no valid JSON, so its {} cannot be read", path.string(), kKey);
  const auto name = parsed.find(kKey);
  return name != parsed.end() && name->is_string() ? name->get<std::string>() : "";
}

}  // namespace gradwire::versioning
