// The text of a spec with rules. Its first line is the model's spec. Each further line is a rule: a
// spec and the names or patterns of its tensors, separated by tabs, or in a line without tabs by
// spaces. A '#' begins a comment, except after a rule's first tab.
#pragma once

#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace gradwire::lossy {

struct RuleLine {
  std::string spec;
  std::vector<std::string> names;  ///< none in the first line
};

/// Returns at least one line. Blank lines and the blanks around each field are dropped, and a line
/// continues within the brackets of its spec.
std::vector<RuleLine> split_rules(std::string_view text);
/// Keeps every character of the fields, as releases up to 0.17 did in the states that they saved.
std::vector<RuleLine> split_saved_rules(std::string_view text);
std::string join_rules(std::span<const RuleLine> lines);

}  // namespace gradwire::lossy
