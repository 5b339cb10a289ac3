#include "training/spec.h"

#include <algorithm>

#include "base/fail.h"
#include "base/name_patterns.h"
#include "base/spelling.h"
#include "gradwire/methods.h"
#include "methods/rules.h"

namespace gradwire::training {
namespace {

std::string compact(std::string_view text) {
  std::string words;
  for (text = without_blanks(text); !text.empty(); text = without_blanks(text.substr(1)))
    words += text.front();
  return lower_case(words);
}

void read_lossy(TrainingSpec& spec) {
  const lossy::MethodRules methods(spec.given, lossy::Defaults::tuned);
  spec.method = spec.text = spec.canonical = methods.canonical();
  spec.is_lossy = true;
  for (const lossy::RuleLine& line : methods.lines()) {
    const SpecInfo info = describe_spec(line.spec);
    spec.has_state |= info.state != "none";
    spec.momentum = std::max(spec.momentum, info.momentum);
  }
}

std::string without_threads(const SpecInfo& info) {
  std::vector<std::string> words;
  for (const auto& [key, value] : info.options)
    if (key != "threads") words.push_back(formatted("{}={}", key, value));
  const std::string name = joined(info.stages, "+");
  return words.empty() ? name : formatted("{}({})", name, joined(words, ","));
}

std::optional<std::string> option_of(const TrainingSpec& spec, std::string_view key) {
  for (const auto& [given, value] : spec.options)
    if (given == key) return value;
  return std::nullopt;
}

/// "bf16+" of "bf16+lossless", and nothing for a spec without a cast.
std::string cast_prefix(const TrainingSpec& spec) {
  return spec.cast ? spec.given.substr(0, spec.given.find('+') + 1) : std::string();
}

void read_exact(TrainingSpec& spec, const SpecInfo& info) {
  spec.canonical = info.kind == "none" ? std::string(info.stages.front()) : spec.given;
  spec.text = without_threads(info);
  spec.cast = info.cast;
  spec.every = info.every;
  if (info.kind == "auto") spec.method = "auto";
  if (info.kind == "lossless") {
    spec.method = spec.given.substr(cast_prefix(spec).size());
    spec.codec = info.stages.back();
    spec.options = info.options;
  }
  spec.compress = spec.piece_options(0);
  if (const auto threads = option_of(spec, "threads"))
    spec.threads = spec.compress.threads = std::stoi(*threads);
}

/// Ends the error about a field of a rule that matches no tensor.
std::string advice_on(const std::string& field, std::span<const std::string> tensors) {
  if (field.starts_with('#') || field.find(" #") != std::string::npos)
    return "; in a rule with tabs, a comment needs a line of its own";
  if (field.find(' ') != std::string::npos && field.find_first_of(",|") == std::string::npos)
    return "; in a rule with tabs, spaces do not separate names";
  return nearest_tensor(field, tensors);
}

/// Throws if earlier rules take all tensors of a rule, and so change a result.
void check_none_hidden(std::span<const lossy::RuleLine> lines,
                       std::span<const std::string> tensors) {
  std::vector<std::size_t> rules(tensors.size());
  for (std::size_t k = 1; k < lines.size(); ++k) {
    std::optional<std::size_t> changed;
    for (std::size_t t = 0; t < tensors.size(); ++t) {
      const auto matches = [&](const auto& field) { return matches_pattern(field, tensors[t]); };
      if (std::ranges::none_of(lines[k].names, matches)) continue;
      if (rules[t] == 0) rules[t] = k;
      const std::string& taken = lines[rules[t]].spec;
      const bool is_lossy = lossy::is_registered(lines[k].spec) || lossy::is_registered(taken);
      if (is_lossy && taken != lines[k].spec) changed = t;
    }
    if (!changed || std::ranges::find(rules, k) != rules.end()) continue;
    fail(ErrorKind::invalid_argument,
         "rule {} ({}) never applies, because earlier rules take all its tensors, as rule {} takes "
         "'{}'; the first rule that matches applies, so move it up or remove it",
         k, lines[k].spec, rules[*changed], tensors[*changed]);
  }
}

}  // namespace

TrainingSpec TrainingSpec::parse(std::string_view text) {
  const std::vector<lossy::RuleLine> lines = lossy::split_rules(text);
  TrainingSpec spec;
  spec.has_rules = lines.size() > 1;
  spec.given = spec.has_rules ? lossy::join_rules(lines) : compact(lines.front().spec);
  const SpecInfo info = spec.has_rules ? SpecInfo() : describe_spec(spec.given);
  if (info.kind == "lossy") {
    read_lossy(spec);
  } else if (info.kind == "blockwise") {
    spec.bits = std::stoi(info.options.front().second);
    spec.text = spec.canonical = without_threads(info);
  } else {
    read_exact(spec, info);
  }
  return spec;
}

void TrainingSpec::bind_rules(std::span<const std::string> tensors) {
  if (!has_rules) return;
  std::vector<lossy::RuleLine> lines = lossy::split_rules(canonical);
  for (std::size_t k = 1; k < lines.size(); ++k) {
    if (lines[k].names.empty()) {
      fail(ErrorKind::invalid_argument,
           "rule {} ({}) names no tensor; its names or patterns follow it, each after a tab", k,
           lines[k].spec);
    }
    for (std::string& field : lines[k].names) {
      const auto matches = [&field](const std::string& name) {
        return matches_pattern(field, name);
      };
      if (std::ranges::find(tensors, field) != tensors.end()) {
        field = escape_pattern(field);
      } else if (std::ranges::none_of(tensors, matches)) {
        fail(ErrorKind::invalid_argument, "rule {} ({}): '{}' matches no tensor{}", k,
             lines[k].spec, field, advice_on(field, tensors));
      }
    }
  }
  check_none_hidden(lines, tensors);
  method = text = canonical = lossy::join_rules(lines);
}

TrainingSpec TrainingSpec::beside_lossy_rules() const {
  TrainingSpec spec;
  spec.given = given;
  spec.canonical = canonical;
  spec.text = text;
  spec.method = "lossless";
  spec.is_lossy = true;
  return spec;
}

std::vector<std::string> TrainingSpec::candidates(bool has_plain_order) const {
  if (!is_auto()) return {canonical};
  const std::string head = cast_prefix(*this);
  const std::string plain = head.empty() ? "none" : head.substr(0, head.size() - 1);
  return {
      has_plain_order ? plain : head + "lossless(coder=stored)",
      head + "lossless(level=0)",
      head + "lossless(level=2)",
  };
}

std::optional<int> TrainingSpec::level(int fallback) const {
  if (!method || is_lossy || option_of(*this, "coder") == "stored") return std::nullopt;
  if (codec != "lossless") return 1;
  if (const auto named = option_of(*this, "level")) return std::stoi(*named);
  const auto suits_level_0 = [](const auto& option) {
    return option.first == "threads" || option.first == "checksum";
  };
  return std::ranges::all_of(options, suits_level_0) ? fallback : 2;
}

CompressOptions TrainingSpec::piece_options(int fallback_level) const {
  CompressOptions result{.level = level(fallback_level).value_or(fallback_level)};
  if (!is_lossy && !is_auto()) result = parse_method(method.value_or("none"), result);
  result.threads = 1;
  return result;
}

}  // namespace gradwire::training
