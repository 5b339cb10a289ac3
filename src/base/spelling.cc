#include "base/spelling.h"

#include <algorithm>
#include <array>
#include <utility>

namespace gradwire {
namespace {

std::string_view without_padding(std::string_view word) {
  constexpr std::string_view kPadding = " \t\r\n'\"";
  word = without_blanks(word);
  word.remove_prefix(std::min(word.find_first_not_of(kPadding), word.size()));
  return word.substr(0, word.find_last_not_of(kPadding) + 1);
}

std::string normalise_value(std::string_view value) {
  if (!value.ends_with('%')) return normalise_dtype(value);
  const std::string_view number = without_padding(value.substr(0, value.size() - 1));
  const bool is_decimal =
      !number.empty() && number.find_first_not_of("0123456789.") == std::string_view::npos;
  // An exponent, not a division, so that 0.7% and 0.007 round to the same double.
  return is_decimal ? std::string(number) + "e-2" : std::string(value);
}

}  // namespace

std::string_view without_blanks(std::string_view text) noexcept {
  constexpr auto kBlanks =
      std::to_array<std::string_view>({" ", "\t", "\r", "\n", "\xC2\xA0", "\xEF\xBB\xBF"});
  std::size_t before = 0;
  while (std::exchange(before, text.size()) != text.size()) {
    for (const std::string_view blank : kBlanks) {
      if (text.starts_with(blank)) text.remove_prefix(blank.size());
      if (text.ends_with(blank)) text.remove_suffix(blank.size());
    }
  }
  return text;
}

std::string lower_case(std::string_view text) {
  std::string lower(text);
  for (char& c : lower) {
    if (c >= 'A' && c <= 'Z') c = static_cast<char>(c - 'A' + 'a');
  }
  return lower;
}

std::string normalise_dtype(std::string_view name) {
  // Plain "float" is missing on purpose: it has 32 bits in PyTorch and 64 in NumPy.
  constexpr auto kAliases = std::to_array<std::pair<std::string_view, std::string_view>>({
      {"fp32", "f32"},
      {"float32", "f32"},
      {"single", "f32"},
      {"torch.float", "f32"},
      {"fp16", "f16"},
      {"float16", "f16"},
      {"half", "f16"},
      {"bfloat16", "bf16"},
      {"fp64", "f64"},
      {"float64", "f64"},
      {"double", "f64"},
      {"fp8_e4m3", "f8_e4m3"},
      {"fp8_e5m2", "f8_e5m2"},
      {"torch.short", "i16"},
      {"torch.int", "i32"},
      {"torch.long", "i64"},
  });
  const std::string full = lower_case(without_padding(name));
  std::string_view word = full;
  for (const std::string_view prefix : {"torch.", "numpy.", "np.", "jnp.", "tf.", "ml_dtypes."}) {
    if (word.starts_with(prefix)) word.remove_prefix(prefix.size());
  }
  for (const auto& [alias, canonical] : kAliases) {
    if (alias == word || alias == full) return std::string(canonical);
  }
  return std::string(word);
}

std::string normalise_spec(std::string_view spec) {
  std::string normal;
  while (!spec.empty()) {
    const std::size_t end = std::min(spec.find_first_of("(),=/"), spec.size());
    const std::string_view word = without_padding(spec.substr(0, end));
    const bool is_value = normal.ends_with('=') || normal.ends_with('/');
    normal += is_value ? normalise_value(word) : lower_case(word);
    normal += spec.substr(end, 1);
    spec.remove_prefix(std::min(end + 1, spec.size()));
  }
  return normal;
}

}  // namespace gradwire
