// The patterns with which rules select tensors by name, in every front end.
#pragma once

#include <span>
#include <string>
#include <string_view>

namespace gradwire {

/// Whether the name is the pattern itself, or matches it as a whole. `*` stands for any text, dots
/// included, `?` for one character, and `[abc]`, `[a-c]` or `[!abc]` for one of a set or outside
/// it. `a|b` matches what either side does. Blanks around each side are ignored.
bool matches_pattern(std::string_view pattern, std::string_view name);

/// Whether a text has any of these special characters.
bool is_pattern(std::string_view text) noexcept;

/// Returns a pattern that matches only this name.
std::string escape_pattern(std::string_view name);

/// Ends an error about a pattern that matches none of the names, as in " (did you mean
/// 'head.weight'?)". It gives the nearest name however far that is, and is empty without names.
std::string nearest_tensor(std::string_view pattern, std::span<const std::string> names);

}  // namespace gradwire
