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

void drop_rest_of_line(std::string_view& text) {
  text.remove_prefix(std::min(text.find_first_of("\r\n"), text.size()));
}

/// Spaces may separate a method's name from its brackets.
bool starts_with_brackets(std::string_view text) {
  const std::size_t first = text.find_first_not_of(' ');
  return first != std::string_view::npos && text[first] == '(';
}

/// Removes a line's spec from the text, and returns it without comments. That of a rule ends at a
/// tab or space outside its brackets.
std::string take_spec(std::string_view& text, bool is_rule) {
  std::string spec;
  for (std::size_t depth = 0; !text.empty();) {
    const char c = text.front();
    if (c == '#') {
      drop_rest_of_line(text);
      continue;
    }
    const bool is_separator = c == '\t' || (c == ' ' && !starts_with_brackets(text));
    if (depth == 0 && (c == '\r' || c == '\n' || (is_rule && is_separator))) break;
    if (c == '(') ++depth;
    if (c == ')' && depth > 0) --depth;
    spec += c;
    text.remove_prefix(1);
  }
  return std::string(without_blanks(spec));
}

/// A name may have spaces or a '#', so those count as syntax only before the line's first tab.
std::vector<std::string> split_names(std::string_view text) {
  std::vector<std::string> names;
  const auto add = [&names](std::string_view field) {
    if (const auto name = without_blanks(field); !name.empty()) names.emplace_back(name);
  };
  const std::vector<std::string> fields = split_fields(text, '\t');
  for (const std::string& word : split_fields(fields.front(), ' ')) {
    if (word.starts_with('#')) return names;
    add(word);
  }
  std::ranges::for_each(std::span(fields).subspan(1), add);
  return names;
}

/// Skips blanks and the lines that are comments.
std::string_view from_next_spec(std::string_view text) {
  for (text = without_blanks(text); text.starts_with('#'); text = without_blanks(text))
    drop_rest_of_line(text);
  return text;
}

}  // namespace

std::vector<RuleLine> split_rules(std::string_view text) {
  std::vector<RuleLine> lines;
  for (text = from_next_spec(text); lines.empty() || !text.empty(); text = from_next_spec(text)) {
    std::string spec = take_spec(text, /*is_rule=*/!lines.empty());
    std::vector<std::string> names = split_names(text.substr(0, text.find_first_of("\r\n")));
    lines.push_back({.spec = std::move(spec), .names = std::move(names)});
    drop_rest_of_line(text);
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
