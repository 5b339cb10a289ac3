#include "methods/rule_lines.h"

#include <algorithm>

#include "base/formatted.h"
#include "base/spelling.h"

namespace gradwire::lossy {
namespace {

/// Gives one field more than the text has separators.
std::vector<std::string> split_fields(std::string_view text, char separator) {
  std::vector<std::string> fields(1);
  for (const char c : text) {
    if (c == separator)
      fields.emplace_back();
    else
      fields.back() += c;
  }
  return fields;
}

/// The position of the first of `ends` that is outside brackets, or the size of the text.
std::size_t end_of_spec(std::string_view text, std::string_view ends) {
  std::size_t depth = 0;
  for (std::size_t i = 0; i < text.size(); ++i) {
    if (text[i] == '(') ++depth;
    if (text[i] == ')' && depth > 0) --depth;
    if (depth == 0 && ends.find(text[i]) != std::string_view::npos) return i;
  }
  return text.size();
}

}  // namespace

std::vector<RuleLine> split_rules(std::string_view text) {
  std::vector<RuleLine> lines;
  text = without_blanks(text);
  while (lines.empty() || !text.empty()) {
    const std::size_t names = end_of_spec(text, lines.empty() ? "\r\n" : "\t\r\n");
    const std::size_t end = std::min(text.find_first_of("\r\n", names), text.size());
    RuleLine& line = lines.emplace_back();
    line.spec = without_blanks(text.substr(0, names));
    for (const std::string& field : split_fields(text.substr(names, end - names), '\t')) {
      if (const auto name = without_blanks(field); !name.empty()) line.names.emplace_back(name);
    }
    text = without_blanks(text.substr(end));
  }
  return lines;
}

std::vector<RuleLine> split_saved_rules(std::string_view text) {
  std::vector<RuleLine> lines;
  for (const std::string& line : split_fields(text, '\n')) {
    const std::vector<std::string> fields = split_fields(line, '\t');
    lines.push_back({.spec = fields.front(), .names = {fields.begin() + 1, fields.end()}});
  }
  return lines;
}

std::string join_rules(std::span<const RuleLine> lines) {
  std::string text = lines.front().spec;
  for (const RuleLine& rule : lines.subspan(1))
    text += formatted("\n{}\t{}", rule.spec, joined(rule.names, "\t"));
  return text;
}

}  // namespace gradwire::lossy
