#include "arguments.h"

#include <charconv>
#include <cmath>
#include <stdexcept>

#include "gradwire/lossy.h"
#include "gradwire/methods.h"

namespace {

std::uint64_t positive_number(const std::string& option, const std::string& text) {
  std::uint64_t number = 0;
  const char* const end = text.data() + text.size();
  if (std::from_chars(text.data(), end, number).ptr != end || number == 0)
    throw std::invalid_argument(option + " needs a positive integer, not '" + text + "'");
  return number;
}

float non_negative_number(const std::string& option, const std::string& text) {
  float number = -1;
  const char* const end = text.data() + text.size();
  if (std::from_chars(text.data(), end, number).ptr != end || !std::isfinite(number) || number < 0)
    throw std::invalid_argument(option + " needs a non-negative number, not '" + text + "'");
  return number;
}

/// Reports a mistyped spec now, rather than after the runs that precede it.
void check_spec(const std::string& spec) {
  if (gradwire::is_lossy_method(spec))
    gradwire::canonical_method(spec);
  else
    gradwire::parse_method(spec);
}

}  // namespace

Arguments parse_arguments(std::span<char* const> words) {
  Arguments arguments;
  for (std::size_t i = 0; i < words.size(); ++i) {
    const std::string word = words[i];
    const auto value = [&]() -> std::string {
      if (++i == words.size()) throw std::invalid_argument(word + " needs a value");
      return words[i];
    };
    if (word == "--help" || word == "-h") {
      arguments.wants_help = true;
    } else if (word == "--steps") {
      arguments.steps = positive_number(word, value());
    } else if (word == "--weight-decay") {
      arguments.weight_decay = non_negative_number(word, value());
    } else if (word == "--stop-at") {
      arguments.stop_at = positive_number(word, value());
    } else if (word == "--nan-at") {
      arguments.nan_at = positive_number(word, value());
    } else if (word == "--checkpoint") {
      arguments.checkpoint = value();
    } else if (word == "--data") {
      arguments.data = value();
    } else if (word.starts_with('-')) {
      throw std::invalid_argument("unknown option " + word + "; see --help");
    } else {
      check_spec(word);
      arguments.specs.push_back(word);
    }
  }
  if (arguments.specs.empty() && !arguments.wants_help)
    throw std::invalid_argument("name at least one spec, such as dgc; see --help");
  return arguments;
}
