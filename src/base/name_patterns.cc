#include "base/name_patterns.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "base/formatted.h"
#include "base/near_names.h"
#include "base/spelling.h"

namespace gradwire {
namespace {

constexpr std::string_view kPatternCharacters = "*?[|";

/// Removes one character of UTF-8 from a text that is not empty. Such views sort by code point.
std::string_view take_character(std::string_view& text) {
  std::size_t size = 1;
  while (size < text.size() && (static_cast<unsigned char>(text[size]) & 0xC0U) == 0x80U) ++size;
  const std::string_view character = text.substr(0, size);
  text.remove_prefix(size);
  return character;
}

/// The length of the set at the start, with its brackets, or 0. Its first member may be `]`.
std::size_t set_length(std::string_view pattern) {
  if (!pattern.starts_with('[')) return 0;
  const std::size_t end = pattern.find(']', pattern.starts_with("[!") ? 3 : 2);
  return end == std::string_view::npos ? 0 : end + 1;
}

bool is_in_set(std::string_view set, std::string_view character) {
  const bool is_negated = set.starts_with('!');
  if (is_negated) set.remove_prefix(1);
  while (!set.empty()) {
    const std::string_view first = take_character(set);
    std::string_view last = first;
    if (set.size() > 1 && set.starts_with('-')) {
      set.remove_prefix(1);
      last = take_character(set);
    }
    if (first <= character && character <= last) return !is_negated;
  }
  return is_negated;
}

/// Removes the first item of a pattern, which is not `*`, and tells whether it takes the character.
bool take_item(std::string_view& pattern, std::string_view character) {
  if (const std::size_t length = set_length(pattern); length > 0) {
    const std::string_view set = pattern.substr(1, length - 2);
    pattern.remove_prefix(length);
    return is_in_set(set, character);
  }
  const std::string_view item = take_character(pattern);
  return item == "?" || item == character;
}

/// Only the last `*` ever needs to take more, so the cost is at most the product of the lengths.
bool matches_alternative(std::string_view pattern, std::string_view name) {
  bool has_star = false;
  std::string_view after_star;
  std::string_view untaken;
  while (!name.empty()) {
    if (pattern.starts_with('*')) {
      pattern.remove_prefix(1);
      has_star = true;
      after_star = pattern;
      untaken = name;
    } else if (pattern.empty() || !take_item(pattern, take_character(name))) {
      if (!has_star) return false;
      take_character(untaken);
      pattern = after_star;
      name = untaken;
    }
  }
  return pattern.find_first_not_of('*') == std::string_view::npos;
}

}  // namespace

bool matches_pattern(std::string_view pattern, std::string_view name) {
  if (without_blanks(pattern) == without_blanks(name)) return true;
  while (!pattern.empty()) {
    std::size_t end = 0;
    while (end < pattern.size() && pattern[end] != '|')
      end += std::max<std::size_t>(set_length(pattern.substr(end)), 1);
    if (matches_alternative(without_blanks(pattern.substr(0, end)), name)) return true;
    pattern.remove_prefix(std::min(end + 1, pattern.size()));
  }
  return false;
}

bool is_pattern(std::string_view text) noexcept {
  return text.find_first_of(kPatternCharacters) != std::string_view::npos;
}

std::string escape_pattern(std::string_view name) {
  std::string pattern;
  for (const char c : name) {
    const bool is_special = kPatternCharacters.find(c) != std::string_view::npos;
    pattern += is_special ? std::string{'[', c, ']'} : std::string{c};
  }
  return pattern;
}

std::string nearest_tensor(std::string_view pattern, std::span<const std::string> names) {
  if (names.empty()) return {};
  constexpr std::size_t kLongestWord = 256;  // It limits the cost of the edit distances.
  const std::size_t end = std::min(pattern.find_first_of(",;|"), kLongestWord);
  std::string word(without_blanks(pattern.substr(0, end)));
  std::erase(word, '*');
  // A module's name is far from its parameters' in edits, but a part of them.
  const auto distance = [&word](const std::string& name) {
    const std::size_t whole = edit_distance(word, name);
    const std::size_t start = edit_distance(word, std::string_view(name).substr(0, word.size()));
    return std::pair(name.find(word) != std::string::npos ? 0 : std::min(whole, start), whole);
  };
  const bool is_list = pattern.find_first_of(",;") != std::string_view::npos;
  return formatted(" (did you mean '{}'?){}", *std::ranges::min_element(names, {}, distance),
                   is_list ? "; write 'a|b' for several names" : "");
}

}  // namespace gradwire
