#include "commands/lossy_scope.h"

#include <algorithm>
#include <filesystem>

#include <fmt/format.h>

#include "gradwire/budget.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

bool is_array_file_in_folder(const InputFile& file) {
  return !file.is_named &&
         (has_extension(file.path, ".safetensors") || has_extension(file.path, ".npy"));
}

}  // namespace

LossyScope::LossyScope(const InputSet& inputs, bool takes_all)
    : has_arrays_(std::ranges::any_of(inputs.files, is_array_file_in_folder)),
      takes_all_(takes_all) {}

bool LossyScope::includes(const InputFile& file) const {
  return takes_all_ || !has_arrays_ || file.is_named || is_array_file_in_folder(file);
}

std::vector<bool> LossyScope::select(const InputFile& file, const Source& source) {
  const auto elements = [](const SourceTensor& t) { return t.bytes() / element_size(t.dtype); };
  SmallTensors small;
  for (const SourceTensor& tensor : source.tensors) small.count(elements(tensor));
  // A distributed checkpoint has no names to go by. optimizer.pt says what its tensors are.
  const bool may_be_state = !includes(file) || has_extension(file.path, ".distcp");
  const std::string stem = std::filesystem::path(file.path).stem();
  std::vector<bool> selected;
  for (const SourceTensor& tensor : source.tensors) {
    // A copy must agree with the bytes that rebuild the file.
    const bool is_copy = tensor.role == SourceTensor::Role::copy;
    const bool is_spared = !takes_all_ && (may_be_state || small.contains(elements(tensor)) ||
                                           is_scale_or_optimizer_state(stem + "/" + tensor.name));
    if (is_spared) ++spared_;
    selected.push_back(!is_copy && !is_spared);
  }
  return selected;
}

void LossyScope::print_spared() const {
  if (spared_ == 0) return;
  print(fmt::format("kept {} tensor{} exact (small, scales or training state); see --all-tensors\n",
                    spared_, spared_ == 1 ? "" : "s"));
}

}  // namespace gradwire::cli
