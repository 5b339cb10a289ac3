// The methods of one model: a default, and others for tensors that rules name.
#pragma once

#include <map>

#include "methods/registry.h"

namespace gradwire::lossy {

class MethodRules {
 public:
  /// `text` is as for LossyState. Throws invalid_argument.
  MethodRules(std::string_view text, Defaults defaults);

  Defaults defaults() const noexcept { return defaults_; }
  const std::string& canonical() const noexcept { return canonical_; }
  /// The default method, which alone may have state for the whole model.
  LossyMethod& base() const noexcept { return *methods_.front().method; }
  const LossyMethod& of(std::string_view name) const { return *methods_[rule_of(name)].method; }
  bool has_rules() const noexcept { return methods_.size() > 1; }
  /// Whether a tensor's spec is a lossless one, as opposed to a lossy method that may exempt it.
  bool is_lossless(std::string_view name) const {
    const std::string& spec = methods_[rule_of(name)].canonical;
    return spec.starts_with("lossless") || spec.starts_with("dhuff") || spec.starts_with("hhuff");
  }
  /// The spec that a tensor uses at present.
  std::string spec_of(const TensorCoder& coder) const;

  /// The warnings of all methods, one per line and each only once.
  std::string warning(bool with_adam) const;
  void prepare(unsigned world);
  void limit_warm_up(double plain_bits, unsigned world);
  exchange::ExchangeFactory plan(const exchange::LossyLayout& layout);

 private:
  std::size_t rule_of(std::string_view name) const;

  Defaults defaults_;
  std::string canonical_;
  std::vector<ParsedMethod> methods_;
  std::map<std::string, std::size_t, std::less<>> rules_;
};

}  // namespace gradwire::lossy
