#include "formats/later_version.h"

#include <algorithm>
#include <array>
#include <map>
#include <set>

#include "gradwire/budget.h"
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

/// Whether at least half of the old bytes are in tensors that have a counterpart of their size, and
/// the largest of these has one that is similar, or cast to another type.
bool has_renamed_tensors(const FrameFile& frame, const Source& old) {
  std::map<std::uint64_t, std::vector<std::size_t>> by_size;
  for (std::size_t i = 0; i < frame.tensor_count(); ++i)
    by_size[frame.info(i).elements].push_back(i);
  std::uint64_t total = 0;
  std::uint64_t matched = 0;
  const SourceTensor* largest = nullptr;
  for (const SourceTensor& tensor : old.tensors) {
    total += tensor.bytes();
    if (!by_size.contains(elements_of(tensor))) continue;
    matched += tensor.bytes();
    if (largest == nullptr || tensor.bytes() > largest->bytes()) largest = &tensor;
  }
  if (largest == nullptr || 2 * matched < total) return false;
  Bytes scratch;
  const TensorView values = largest->view(scratch);
  return std::ranges::any_of(by_size.at(elements_of(*largest)), [&](std::size_t i) {
    return frame.info(i).dtype != values.dtype || has_similar_values(frame, i, values);
  });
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
  std::set<std::string_view> names;
  std::uint64_t old_elements = 0;
  for (const SourceTensor& tensor : old.tensors) {
    names.insert(tensor.name);
    if (!is_scale_or_optimizer_state(tensor.name)) old_elements += elements_of(tensor);
  }
  const std::size_t count = frame.tensor_count();
  std::size_t shared = 0;
  std::uint64_t elements = 0;
  for (std::size_t i = 0; i < count; ++i) {
    shared += names.count(frame.info(i).name);
    if (!is_scale_or_optimizer_state(frame.info(i).name)) elements += frame.info(i).elements;
  }
  if (shared < names.size() && 2 * elements < old_elements) return false;
  return 2 * shared >= std::min(names.size(), count) || has_renamed_tensors(frame, old);
}

}  // namespace gradwire::cli
