#include "formats/later_version.h"

#include <algorithm>
#include <array>
#include <set>

#include "gradwire/checkpoint.h"
#include "gradwire/compress.h"
#include "gradwire/delta.h"

namespace gradwire::cli {
namespace {

/// Whether the first values of a tensor take fewer bytes as a delta from `old` than by themselves.
/// The difference of independent values takes more.
bool has_similar_values(const FrameFile& frame, std::size_t index, const TensorView& old) {
  constexpr std::uint64_t kSample = 65536;
  const TensorInfo& info = frame.info(index);
  if (info.dtype != old.dtype) return false;
  const std::uint64_t old_elements = old.data.size() / element_size(old.dtype);
  const std::array<std::uint64_t, 1> shape = {std::min({kSample, info.elements, old_elements})};
  const Bytes values = frame.range(index, 0, shape[0]);
  const TensorView sample{.dtype = info.dtype, .shape = shape, .data = values};
  return compress_delta(sample, old.data.first(values.size())).size() < compress(sample).size();
}

std::uint64_t elements_of(const SourceTensor& tensor) {
  return tensor.bytes() / element_size(tensor.dtype);
}

/// Every lone array has the same name, so it must keep its size, the length of all axes but one, or
/// its first values.
bool is_same_array(const FrameFile& frame, const SourceTensor& old) {
  const TensorInfo& info = frame.info(0);
  if (info.elements == elements_of(old)) return true;
  Bytes scratch;
  const TensorView values = old.view(scratch);
  if (info.shape.size() == values.shape.size()) {
    std::size_t changed_axes = 0;
    for (std::size_t i = 0; i < info.shape.size(); ++i)
      changed_axes += info.shape[i] == values.shape[i] ? 0 : 1;
    if (changed_axes <= 1) return true;
  }
  return info.elements > 0 && has_similar_values(frame, 0, values);
}

}  // namespace

bool may_be_later_version(const FrameFile& frame, const Source& old) {
  // An archive may hold deflated arrays as plain bytes.
  if (frame.tensor_count() == 0)
    return std::ranges::all_of(old.tensors, &SourceTensor::is_deflated);
  if (old.tensors.empty()) return old.attachments.empty();
  if (std::ranges::all_of(old.tensors, [](const SourceTensor& t) { return t.bytes() == 0; }))
    return true;
  const bool is_lone_array =
      frame.tensor_count() == 1 && (!frame.is_archive() || frame.info(0).name == kSingleName);
  if (is_lone_array && old.tensors.size() == 1 && old.tensors.front().name == kSingleName)
    return is_same_array(frame, old.tensors.front());
  return true;
}

std::vector<std::string> vanishing_tensors(const Source& old, const Source& next) {
  const auto names_in = [](const Source& source) {
    std::vector<std::string> names;
    names.reserve(source.tensors.size());
    for (const SourceTensor& tensor : source.tensors) names.push_back(tensor.name);
    return names;
  };
  std::set<std::string> kept;
  for (const auto& [name, former] : versioning::match_names(names_in(next), names_in(old)))
    kept.insert(former);
  std::vector<std::string> lost;
  for (const SourceTensor& tensor : old.tensors) {
    if (tensor.bytes() > 0 && !kept.contains(tensor.name)) lost.push_back(tensor.name);
  }
  return lost;
}

}  // namespace gradwire::cli
