// The methods of one model: a default, and others for tensors that rules name.
#pragma once

#include <map>

#include "methods/registry.h"
#include "methods/rule_lines.h"

namespace gradwire::lossy {

class MethodRules {
 public:
  /// `text` is as for LossyState, or under earlier defaults as a state has saved it. Throws
  /// invalid_argument.
  MethodRules(std::string_view text, Defaults defaults);

  Defaults defaults() const noexcept { return defaults_; }
  const std::string& canonical() const noexcept { return canonical_; }
  /// The lines of the canonical spec.
  std::span<const RuleLine> lines() const noexcept { return lines_; }
  /// Whether these methods and the saved ones differ only in defaults that neither spec names.
  bool has_methods_of(const MethodRules& saved) const;
  /// Whether these rules are for the same names as the saved ones.
  bool has_names_of(const MethodRules& saved) const;
  /// The default method, which alone may have state for the whole model.
  LossyMethod& base() const noexcept { return *methods_.front().method; }
  const LossyMethod& of(std::string_view name) const { return *methods_[rule_of(name)].method; }
  bool has_rules() const noexcept { return methods_.size() > 1; }
  /// Whether a tensor's spec is a lossless one, as opposed to a lossy method that may exempt it.
  bool is_lossless(std::string_view name) const {
    const std::string& spec = methods_[rule_of(name)].canonical;
    return spec.starts_with("lossless") || spec.starts_with("dhuff") || spec.starts_with("hhuff");
  }
  /// The number of a tensor's line, which is 0 for the default.
  std::size_t rule_of(std::string_view name) const;
  std::span<const ParsedMethod> methods() const noexcept { return methods_; }
  /// The spec that a tensor uses at present.
  std::string spec_of(const TensorCoder& coder) const;

  /// The warnings of all methods, one per line and each only once.
  std::string warning(bool with_adam) const;
  void prepare(unsigned world);
  void limit_warm_up(double plain_bits, unsigned world);
  exchange::ExchangeFactory plan(const exchange::LossyLayout& layout);

 private:
  Defaults defaults_;
  std::string canonical_;
  std::vector<ParsedMethod> methods_;
  std::vector<RuleLine> lines_;
  std::map<std::string, std::size_t, std::less<>> rules_;      ///< by exact name
  std::vector<std::pair<std::string, std::size_t>> patterns_;  ///< in the order of their rules
};

}  // namespace gradwire::lossy
