#include "methods/rules.h"

#include <algorithm>

#include "base/fail.h"
#include "base/formatted.h"
#include "exchange/lossy/mixed.h"
#include "methods/exact.h"

namespace gradwire::lossy {
namespace {

std::string_view take_field(std::string_view& text, char separator) {
  const std::string_view field = text.substr(0, text.find(separator));
  text.remove_prefix(std::min(field.size() + 1, text.size()));
  return field;
}

ParsedMethod parse_rule_method(std::string_view text, Defaults defaults) {
  const SpecStage stage = parse_stage(text);
  const auto paper_codec = parse_paper_codec(stage, {});
  if (stage.name != "lossless" && !paper_codec) return parse_method(text, Use::training, defaults);
  const auto keys = paper_codec ? std::vector<std::string_view>{"zeros"}
                                : std::vector<std::string_view>{"level", "coder"};
  for (const SpecWord& word : stage.words)
    parse_word(formatted("{} beside a lossy method: parameter", stage.name), word.key, keys);
  Spec spec(stage);
  CompressOptions options = paper_codec.value_or(CompressOptions());
  if (paper_codec) {
    spec.choice("zeros", "auto", {"auto", "runs", "bitmap"}, "");
  } else {
    options.level = spec.integer<int>("level", "0", 0, 3, "");
    if (spec.choice("coder", "auto", {"auto", "stored"}, "") == 1) options.coder = Coder::stored;
  }
  Pipeline pipeline;
  pipeline.dense_below = UINT64_MAX;
  return {
      .canonical = spec.canonical(),
      .method = with_exchange(pipeline, exchange::plan_lossless({.compress = options})),
  };
}

}  // namespace

MethodRules::MethodRules(std::string_view text, Defaults defaults) : defaults_(defaults) {
  const std::string_view first = take_field(text, '\n');
  methods_.push_back(text.empty() ? parse_method(first, Use::training, defaults)
                                  : parse_rule_method(first, defaults));
  canonical_ = methods_.back().canonical;
  while (!text.empty()) {
    std::string_view names = take_field(text, '\n');
    const ParsedMethod& rule =
        methods_.emplace_back(parse_rule_method(take_field(names, '\t'), defaults));
    if (rule.method->spans_model())
      fail(ErrorKind::invalid_argument,
           "{} works on the whole model; make it the model's spec and use rules for the "
           "exceptions",
           rule.canonical);
    canonical_ += formatted("\n{}\t{}", rule.canonical, names);
    while (!names.empty()) rules_.emplace(take_field(names, '\t'), methods_.size() - 1);
  }
}

std::size_t MethodRules::rule_of(std::string_view name) const {
  const auto found = rules_.find(name);
  return found == rules_.end() ? 0 : found->second;
}

std::string MethodRules::spec_of(const TensorCoder& coder) const {
  if (coder.is_exact()) return "lossless";
  const ParsedMethod& rule = methods_[rule_of(coder.name())];
  return rule.method->chosen_spec(coder.name()).value_or(rule.canonical);
}

std::string MethodRules::warning(bool with_adam) const {
  std::vector<std::string> lines;
  bool is_meant_for_sgd = false;
  for (const ParsedMethod& parsed : methods_) {
    std::string text = parsed.method->warning();
    // The caveat about Adam is the last line of a warning that has it, including the combined one.
    if (text.ends_with(kMeantForSgd)) {
      is_meant_for_sgd = true;
      text.resize(text.size() - kMeantForSgd.size());
    }
    if (text.ends_with('\n')) text.pop_back();
    if (!text.empty() && std::ranges::find(lines, text) == lines.end())
      lines.push_back(std::move(text));
  }
  if (with_adam && is_meant_for_sgd) lines.emplace_back(kMeantForSgd);
  return joined(lines, "\n");
}

void MethodRules::prepare(unsigned world) {
  for (const ParsedMethod& parsed : methods_) parsed.method->prepare(world);
}

void MethodRules::limit_warm_up(double plain_bits, unsigned world) {
  for (const ParsedMethod& parsed : methods_) parsed.method->limit_warm_up(plain_bits, world);
}

exchange::ExchangeFactory MethodRules::plan(const exchange::LossyLayout& layout) {
  if (methods_.size() == 1) return plan_with_exempt(base(), layout);
  std::vector<std::size_t> groups;
  groups.reserve(layout.tensors.size());
  for (const auto& part : layout.tensors) groups.push_back(rule_of(part.coder->name()));
  return plan_mixed(layout, groups, [this](std::size_t rule, const exchange::LossyLayout& group) {
    return plan_with_exempt(*methods_[rule].method, group);
  });
}

}  // namespace gradwire::lossy
