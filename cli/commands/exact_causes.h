// Explains why a lossy option has left tensors exact.
#pragma once

#include <set>
#include <span>
#include <string>

#include "formats/source.h"
#include "gradwire/sparing.h"

namespace gradwire::cli {

constexpr bool has_lossy_methods(DType dtype) {
  return dtype == DType::f32 || dtype == DType::bf16 || dtype == DType::f16;
}

class ExactCauses {
 public:
  /// Reads the values of the source. `verdicts` has one entry for each tensor.
  void add(const Source& source, std::span<const Spared> verdicts);
  /// Whether a tensor could have changed, as far as its dtype, its values and its verdict go.
  bool has_eligible() const { return has_eligible_; }
  /// Lists the causes. `of_eligible` is the one for tensors that could have changed.
  std::string text(const std::string& of_eligible) const;

 private:
  std::set<std::string_view> dtypes_;
  bool has_non_finite_ = false;
  bool has_spared_ = false;
  bool has_eligible_ = false;
};

}  // namespace gradwire::cli
