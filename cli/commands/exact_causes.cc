#include "commands/exact_causes.h"

#include <fmt/ranges.h>

namespace gradwire::cli {

void ExactCauses::add(const Source& source, std::span<const Spared> verdicts) {
  Bytes scratch;
  for (std::size_t i = 0; i < verdicts.size(); ++i) {
    const SourceTensor& tensor = source.tensors[i];
    if (tensor.is_view() || tensor.bytes() == 0) continue;
    if (!has_lossy_methods(tensor.dtype)) {
      dtypes_.insert(dtype_name(tensor.dtype));
    } else if (is_spared_by_values(tensor.dtype, tensor.view(scratch).data, "")) {
      has_non_finite_ = true;
    } else {
      (verdicts[i] == Spared::no ? has_eligible_ : has_spared_) = true;
    }
    release_pages(tensor.data);
  }
}

std::string ExactCauses::text(const std::string& of_eligible) const {
  std::vector<std::string> causes;
  if (!dtypes_.empty()) {
    causes.push_back(fmt::format("{} values stay exact unless you convert them to f32, bf16 or f16",
                                 fmt::join(dtypes_, " and ")));
  }
  if (has_non_finite_) causes.emplace_back("tensors with NaN or infinity stay exact");
  if (has_spared_)
    causes.emplace_back("small and other exempt tensors stay exact (see --exact and --lossy)");
  if (has_eligible_) causes.push_back(of_eligible);
  return causes.empty() ? "there are no values" : fmt::format("{}", fmt::join(causes, "; "));
}

}  // namespace gradwire::cli
