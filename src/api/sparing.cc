#include "gradwire/sparing.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <functional>
#include <map>
#include <numeric>

#include "api/shared_memory.h"
#include "base/numeric/magnitude.h"
#include "gradwire/budget.h"
#include "lossy/codec/elements.h"

namespace gradwire {
namespace {

/// In lower case, with the separators of paths as dots and a dot at each end.
std::string dotted(std::string_view name) {
  std::string path = ".";
  for (const char c : name) {
    const bool is_separator = std::string_view("/:[]'").find(c) != std::string_view::npos;
    path += is_separator ? '.' : static_cast<char>(std::tolower(static_cast<unsigned char>(c)));
  }
  path.erase(path.find_last_not_of('.') + 1);
  return path + '.';
}

bool contains_any(std::string_view text, std::initializer_list<std::string_view> parts) {
  return std::ranges::any_of(
      parts, [&](std::string_view part) { return text.find(part) != std::string_view::npos; });
}

/// The words of the last component, which alone counts: `logit_scale.weight` is a layer.
std::string last_words(std::string_view path) {
  std::string last(path.substr(path.rfind('.', path.size() - 2)));
  std::ranges::replace(last, '_', '.');
  return last;
}

/// Words that only quantization uses.
bool names_quantization(std::string_view words) {
  return contains_any(words, {
                                 ".weight.scale",
                                 ".input.scale",
                                 ".wscales.",
                                 ".wzeros.",
                                 ".qzeros.",
                                 ".absmax.",
                                 ".amax.",
                                 ".scb.",
                                 ".zero.point.",
                             });
}

/// Words that learned parameters have too, such as ConvNeXt's `layer_scale`.
bool may_name_quantization(std::string_view words) {
  return contains_any(words, {".scale.", ".scales.", ".zero.", ".zeros.", ".biases."});
}

bool names_optimizer_state(std::string_view path) {
  // Every optimizer of PyTorch keeps its tensors under state.NUMBER.
  constexpr std::string_view kState = ".state.";
  if (const std::size_t at = path.find(kState); at != std::string_view::npos) {
    const std::string_view rest = path.substr(at + kState.size());
    if (!rest.empty() && rest[rest.find_first_not_of("0123456789")] == '.') return true;
  }
  return contains_any(path, {
                                "optimizer",
                                ".optim.",
                                "optim_state",
                                "opt_state",
                                "exp_avg",
                                ".momentum_buffer.",
                                ".square_avg.",
                            });
}

std::uint64_t elements_in(const TensorOutline& tensor) {
  return std::accumulate(tensor.shape.begin(), tensor.shape.end(), std::uint64_t{1},
                         std::multiplies<>());
}

/// Quantized weights are matrices of one-byte elements, or of narrow values packed into integers.
bool may_be_quantized(const TensorOutline& tensor) {
  constexpr std::array kPacked = {DType::i16, DType::u16, DType::i32, DType::u32};
  return tensor.shape.size() >= 2 && tensor.dtype != DType::boolean &&
         (element_size(tensor.dtype) == 1 || std::ranges::count(kPacked, tensor.dtype) > 0);
}

std::string_view module_of(std::string_view name) {
  const std::size_t dot = name.rfind('.');
  return name.substr(0, dot == std::string_view::npos ? 0 : dot);
}

/// Whatever they are called, the smaller tensors of a quantized layer are its scales and offsets.
std::vector<bool> beside_quantized(std::span<const TensorOutline> tensors) {
  std::map<std::string_view, std::uint64_t> largest;
  for (const TensorOutline& tensor : tensors) {
    if (!may_be_quantized(tensor)) continue;
    for (const std::string_view owner : {module_of(tensor.name), std::string_view(tensor.name)}) {
      if (!owner.empty()) largest[owner] = std::max(largest[owner], elements_in(tensor));
    }
  }
  std::vector<bool> found;
  for (const TensorOutline& tensor : tensors) {
    const auto layer = largest.find(module_of(tensor.name));
    found.push_back(layer != largest.end() && elements_in(tensor) < layer->second);
  }
  return found;
}

Spared spared_by_size(const TensorOutline& tensor, const SmallTensors& small) {
  constexpr std::uint64_t kTinyElements = 1024;
  const std::uint64_t elements = elements_in(tensor);
  if (is_short_vector(tensor.shape)) return Spared::yes;
  return elements <= kTinyElements || small.contains(elements) ? Spared::small : Spared::no;
}

}  // namespace

bool is_scale_or_optimizer_state(std::string_view name) {
  const std::string path = dotted(name);
  const std::string words = last_words(path);
  return names_quantization(words) || may_name_quantization(words) || names_optimizer_state(path);
}

bool is_short_vector(std::span<const std::uint64_t> shape) {
  constexpr std::uint64_t kMostElements = 65536;
  return std::ranges::count_if(shape, [](std::uint64_t dim) { return dim > 1; }) < 2 &&
         std::ranges::all_of(shape, [](std::uint64_t dim) { return dim <= kMostElements; });
}

std::vector<Spared> spared_tensors(std::span<const TensorOutline> tensors, bool by_size) {
  SmallTensors small;
  for (const TensorOutline& tensor : tensors) small.count(elements_in(tensor));
  const std::vector<bool> is_beside = beside_quantized(tensors);
  std::vector<Spared> spared(tensors.size(), Spared::no);
  for (const api::SharedMemory& group : api::shared_memory_groups(tensors)) {
    Spared all = Spared::no;
    for (const std::size_t i : group.tensors) {
      const TensorOutline& tensor = tensors[i];
      // Coded one by one, views that overlap would get different values for the same element.
      const bool by_rule = !group.are_tied || api::is_scattered(tensor) || is_beside[i] ||
                           is_scale_or_optimizer_state(tensor.name);
      if (tensor.exact.value_or(by_rule)) all = Spared::yes;
      if (!tensor.exact && by_size) all = std::max(all, spared_by_size(tensor, small));
    }
    for (const std::size_t i : group.tensors) spared[i] = all;
  }
  return spared;
}

bool is_spared_by_values(DType dtype, std::span<const std::uint8_t> data, std::string_view method) {
  if (!lossy::is_lossy_dtype(dtype) || method.find("nan") != std::string_view::npos) return false;
  const std::size_t width = element_size(dtype);
  std::array<float, 4096> buffer{};
  while (data.size() >= width) {
    const std::span values(buffer.data(), std::min(buffer.size(), data.size() / width));
    lossy::to_floats(data.first(values.size() * width), dtype, values);
    if (!all_finite(values)) return true;
    data = data.subspan(values.size() * width);
  }
  return false;
}

std::vector<bool> tensors_needing_range(std::span<const TensorOutline> tensors) {
  const bool has_quantized = std::ranges::any_of(tensors, may_be_quantized);
  std::vector<bool> found;
  for (const TensorOutline& tensor : tensors) {
    const std::string path = dotted(tensor.name);
    const std::string words = last_words(path);
    found.push_back(tensor.exact.value_or(true) &&
                    (names_optimizer_state(path) || names_quantization(words) ||
                     (has_quantized && may_name_quantization(words))));
  }
  return found;
}

}  // namespace gradwire
