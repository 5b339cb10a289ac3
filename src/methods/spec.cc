#include "methods/spec.h"

#include <array>
#include <bit>
#include <charconv>
#include <map>

#include "base/fail.h"
#include "base/numeric/power_blocks.h"

namespace gradwire::lossy {
namespace {

/// "0.010" and "0.01" are the same number.
std::string normal_form(const std::string& text) {
  double number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  if (error == std::errc{} && end == text.data() + text.size()) return formatted("{}", number);
  return text;
}

/// `keys` are separated by slashes.
bool is_among(Spec::Text key, Spec::Text keys) {
  return formatted("/{}/", keys).find(formatted("/{}/", key)) != std::string::npos;
}

}  // namespace

void Spec::describe(Text summary, Text traits, Text source, Text usage) {
  description_.summary = summary;
  description_.traits = traits;
  description_.usage = usage;
  description_.source = source;
}

void Spec::tune(Text values, Text unless) {
  for (const auto& [key, value] : parse_words(values))
    tunings_[key] = {.value = value, .unless = key == unless ? Text() : unless, .plain = {}};
}

void Spec::tune_on_request(Text key, Text value) {
  if (stated_defaults() == Defaults::tuned && !sets(key)) imply(key, value);
}

void Spec::read_defaults() {
  if (tunings_.empty()) return;
  choice("defaults", "auto", {"auto", "tuned", "plain"},
         "what auto stands for in the other parameters, whichever of them the spec sets");
  std::erase_if(given_.words, [](const SpecWord& word) { return word.key == "defaults"; });
}

std::optional<Defaults> Spec::stated_defaults() const {
  const auto word = std::ranges::find(given_.words, Text("defaults"), &SpecWord::key);
  if (word == given_.words.end() || word->value == "auto") return {};
  return word->value == "tuned" ? Defaults::tuned : Defaults::plain;
}

void Spec::imply(Text key, Text value) {
  std::erase_if(given_.words, [key](const SpecWord& word) { return word.key == key; });
  given_.words.push_back({.key = key, .value = value});
}

Spec::Text Spec::resolve(Text key, const Tuning& tuning) {
  const bool is_tuned = defaults_ == Defaults::tuned && !sets(tuning.unless);
  const Text usual = is_tuned ? tuning.value : tuning.plain;
  if (const std::optional<Defaults> stated = stated_defaults()) {
    const Text wanted = stated == Defaults::tuned ? tuning.value : tuning.plain;
    if (wanted != usual) imply(key, wanted);
    return wanted;
  }
  const bool is_deliberate =
      is_among(key, tuning.unless) ||
      std::ranges::find(given_.words, Text("defaults"), &SpecWord::key) != given_.words.end();
  if (defaults_ == Defaults::tuned && usual != tuning.value && !is_deliberate)
    description_.dropped.push_back(formatted("{}={}", key, tuning.value));
  return usual;
}

bool Spec::sets(Text keys) const {
  return std::ranges::any_of(given_.words, [keys](const SpecWord& word) {
    return is_among(word.key, keys) && word.value != "auto";
  });
}

Spec::Text Spec::text(Text key, Text fallback, std::string allowed, Text help) {
  description_.parameters.push_back({
      .name = std::string(key),
      .range = std::move(allowed),
      .default_value = std::string(fallback),
      .help = std::string(help),
  });
  if (const auto found = tunings_.find(key); found != tunings_.end()) {
    auto& [value, unless, plain] = found->second;
    plain = fallback;
    Parameter& parameter = description_.parameters.back();
    parameter.default_value = "auto";
    parameter.help += formatted("; auto: {}", value);
    if (value != plain)
      parameter.help += formatted(" in training{}{}, otherwise {}",
                                  unless.empty() ? "" : " without ", unless, plain);
    if (!sets(key)) return resolve(key, found->second);
  }
  const auto word = std::ranges::find(given_.words, key, &SpecWord::key);
  if (word == given_.words.end()) return fallback;
  if (word->value == "fp16") word->value = "f16";  // PyTorch's spelling
  return word->value;
}

void Spec::respell(Text key, std::string value) {
  const auto word = std::ranges::find(given_.words, key, &SpecWord::key);
  if (word != given_.words.end()) word->value = spellings_.emplace_back(std::move(value));
}

bool Spec::flag(Text key, bool fallback, Text help) {
  return parse_flag(key, text(key, fallback ? "true" : "false", "true, false", help));
}

std::string Spec::canonical() const {
  std::map<Text, std::string> changed;
  for (const Parameter& parameter : description_.parameters) {
    const auto word = std::ranges::find(given_.words, parameter.name, &SpecWord::key);
    if (word == given_.words.end() || word->value == parameter.default_value) continue;
    std::string value = normal_form(std::string(word->value));
    if (parameter.range == "true, false")
      value = parse_flag(word->key, word->value) ? "true" : "false";
    std::string implied = parameter.default_value;
    if (const auto tuning = tunings_.find(word->key); tuning != tunings_.end()) {
      // A parameter that turns the tuning off must stay, whatever its value.
      const Text unless = tuning->second.unless;
      if (defaults_ == Defaults::plain || (sets(unless) && !is_among(word->key, unless)))
        implied = tuning->second.plain;
    }
    if (value != normal_form(implied)) changed.emplace(word->key, value);
  }
  std::string list;
  for (const auto& [key, value] : changed)
    list += formatted("{}{}={}", list.empty() ? "" : ",", key, value);
  return list.empty() ? std::string(name()) : formatted("{}({})", name(), list);
}

std::string Spec::range(std::uint64_t min, std::uint64_t max) {
  if (max > 65536 && std::has_single_bit(max))
    return formatted("{} to 2^{}", min, std::countr_zero(max));
  return formatted("{} to {}", min, max);
}

std::string Spec::range(double min, double max) { return formatted("{:g} to {:g}", min, max); }

std::string Spec::range(const std::vector<Text>& words) { return joined(words, ", "); }

void read_keep(Spec& spec, Pipeline& pipeline, Spec::Text fallback) {
  pipeline.keep = spec.number("keep", fallback, 1e-9, 1, "fraction of elements sent");
  pipeline.min_count = read_count(spec, "min_count", "0", "fewest elements sent per tensor");
  pipeline.on_delay = read_delay(spec);
  pipeline.warmup = read_count(spec, "warmup", "0", "steps of the schedule, counted from start");
  Spec::Text rest = spec.text("schedule", "0.25/0.0625/0.015625/0.004", "fractions separated by /",
                              "with warmup: keep for equal parts of the warm-up");
  while (!rest.empty()) {
    const std::size_t slash = rest.find('/');
    pipeline.schedule.push_back(parse_number("schedule", rest.substr(0, slash), 1e-9, 1));
    rest.remove_prefix(slash == Spec::Text::npos ? rest.size() : slash + 1);
  }
}

ValueCoding read_values(Spec& spec, Spec::Text fallback) {
  using enum QuantiserKind;
  const std::vector<Spec::Text> words{
      "f32", "f16", "bf16", "e4m3", "e5m2", "int8", "int4", "natural",
  };
  constexpr std::array kKinds{uniform, f16, bf16, e4m3, e5m2, uniform, uniform, natural};
  const std::size_t word = spec.choice("values", fallback, words, "format of the values sent");
  if (word == 0) return ExactValues();
  const unsigned levels = words[word] == "int4" ? 7 : 127;
  return QuantiseOptions{.kind = kKinds[word], .levels = levels, .rounding = Rounding::nearest};
}

std::size_t read_bucket(Spec& spec, Spec::Text fallback) {
  return spec.integer("bucket", fallback, 0, 1U << 31U, "values per scale; 0: the whole tensor");
}

std::size_t read_rotation(Spec& spec, Spec::Text fallback, std::size_t max, Spec::Text help) {
  const std::string allowed =
      formatted("0 or a power of two from {} to {}", PowerBlocks::kLeast, max);
  const auto block =
      parse_whole("rotation", spec.text("rotation", fallback, allowed, help), 0, max);
  if (block != 0 && (block < PowerBlocks::kLeast || !std::has_single_bit(block)))
    fail(ErrorKind::invalid_argument, "rotation: {} given, {} allowed", block, allowed);
  return block;
}

std::uint64_t read_count(Spec& spec, Spec::Text key, Spec::Text fallback, Spec::Text help) {
  return spec.integer<std::uint64_t>(key, fallback, 0, std::uint64_t{1} << 40U, help);
}

float read_decay(Spec& spec, Spec::Text fallback) {
  return spec.number<float>("decay", fallback, 0, 1,
                            "with feedback: factor applied to the residual in each step");
}

void read_feedback(Spec& spec, Pipeline& pipeline, const FeedbackDefaults& defaults) {
  if (spec.flag("feedback", defaults.enabled, "add the compression error to the next gradient"))
    pipeline.feedback.kind = feedback::FeedbackKind::error;
  pipeline.feedback.decay = read_decay(spec, defaults.decay);
}

OnDelay read_delay(Spec& spec, Spec::Text unless) {
  spec.tune("delay=compensate", unless);
  return spec.choice<OnDelay>("delay", "warn", {"compensate", "warn", "ignore"},
                              "shorten momentum by the time that gradients wait in the residual");
}

void require_feedback(Spec& spec, const Pipeline& pipeline, bool is_biased) {
  const bool force = spec.flag("force", false, "allow biased compression without error feedback");
  if (is_biased && !pipeline.has_feedback() && !force)
    fail(ErrorKind::invalid_argument,
         "{}: biased compression without error feedback may not converge; pass force=true to allow "
         "it",
         spec.name());
}

void read_exemptions(Spec& spec, Pipeline& pipeline, const ExemptionDefaults& defaults) {
  pipeline.dense_below = read_count(spec, "dense_below", defaults.dense_below,
                                    "send tensors with fewer elements losslessly");
  if (defaults.has_dense_vectors)
    pipeline.dense_vectors = spec.flag("dense_vectors", true, "send 1-D tensors losslessly");
  pipeline.start = read_count(spec, "start", "0", "initial steps that are sent losslessly");
}

}  // namespace gradwire::lossy
