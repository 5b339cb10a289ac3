#include "gradwire/sparing.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cmath>
#include <cstring>
#include <functional>
#include <map>
#include <numeric>
#include <set>

#include "api/shared_memory.h"
#include "base/numeric/magnitude.h"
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

/// Biases and normalization statistics are small, and a model is sensitive to them.
bool is_short_vector(std::span<const std::uint64_t> shape) {
  constexpr std::uint64_t kMostElements = 65536;
  return std::ranges::count_if(shape, [](std::uint64_t dim) { return dim > 1; }) < 2 &&
         std::ranges::all_of(shape, [](std::uint64_t dim) { return dim <= kMostElements; });
}

/// Tensors of up to 4,096 elements, provided that together they hold at most 1% of a model's
/// elements. Changing them would save next to nothing.
class SmallTensors {
 public:
  /// Call it for every tensor of the model.
  void count(std::uint64_t elements) {
    all_ += elements;
    if (elements <= kMostElements) small_ += elements;
  }
  bool contains(std::uint64_t elements) const {
    return elements <= kMostElements && small_ <= all_ / 100;
  }

 private:
  static constexpr std::uint64_t kMostElements = 4096;
  std::uint64_t all_ = 0;
  std::uint64_t small_ = 0;
};

Spared spared_by_size(const TensorOutline& tensor, const SmallTensors& small) {
  constexpr std::uint64_t kTinyElements = 1024;
  const std::uint64_t elements = elements_in(tensor);
  if (is_short_vector(tensor.shape)) return Spared::yes;
  return elements <= kTinyElements || small.contains(elements) ? Spared::small : Spared::no;
}

/// Calls `accepts` with the values in blocks, and returns false as soon as that does.
template <typename Accepts>
bool all_blocks(DType dtype, std::span<const std::uint8_t> data, Accepts accepts) {
  const std::size_t width = element_size(dtype);
  std::array<float, 1024> buffer{};
  while (data.size() >= width) {
    const std::span values(buffer.data(), std::min(buffer.size(), data.size() / width));
    for (std::size_t i = 0; dtype == DType::f64 && i < values.size(); ++i) {
      double wide = 0;
      std::memcpy(&wide, &data[i * width], width);
      values[i] = static_cast<float>(wide);
    }
    if (dtype != DType::f64) lossy::to_floats(data.first(values.size() * width), dtype, values);
    if (!accepts(values)) return false;
    data = data.subspan(values.size() * width);
  }
  return true;
}

/// Whether the mean magnitude of the nonzero values is below 0.6 of their root mean square. It is
/// 0.8 for normal and 0.71 for Laplace values, between which most weights lie.
bool has_wide_magnitudes(DType dtype, std::span<const std::uint8_t> data) {
  constexpr double kRatio = 0.6;
  double count = 0;
  double sum = 0;
  double squares = 0;
  all_blocks(dtype, data, [&](std::span<const float> values) {
    for (const float value : values) {
      const auto magnitude = static_cast<double>(std::abs(value));
      count += magnitude > 0 ? 1 : 0;
      sum += magnitude;
      squares += magnitude * magnitude;
    }
    return true;
  });
  return sum * sum < kRatio * kRatio * count * squares;
}

/// An optimizer divides the first moment by the root of the second, element by element. So an
/// error that is small only beside the largest elements ruins the steps of the others.
std::vector<bool> find_moments(std::span<const TensorOutline> tensors,
                               std::span<const Spared> spared, const TensorValues& values) {
  const auto is_open = [&](std::size_t i) {
    return values && spared[i] != Spared::yes && !tensors[i].exact &&
           lossy::is_lossy_dtype(tensors[i].dtype);
  };
  std::vector<bool> found(tensors.size());
  std::set<std::vector<std::uint64_t>> shapes;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    found[i] = is_open(i) && has_values_of_scale(tensors[i].dtype, values(i));
    if (found[i]) shapes.insert(tensors[i].shape);
  }
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (!found[i] && is_open(i) && shapes.contains(tensors[i].shape))
      found[i] = has_wide_magnitudes(tensors[i].dtype, values(i));
  }
  return found;
}

}  // namespace

bool has_values_of_scale(DType dtype, std::span<const std::uint8_t> data) {
  float least = HUGE_VALF;
  float most = 0;
  const auto accepts = [&](std::span<const float> values) {
    for (const float value : values) {
      if (std::isnan(value) || value < 0) return false;
      least = std::min(least, value);
      most = std::max(most, value);
    }
    return true;
  };
  return is_float(dtype) && all_blocks(dtype, data, accepts) && least < most / 2;
}

bool is_scale_or_optimizer_state(std::string_view name) {
  const std::string path = dotted(name);
  const std::string words = last_words(path);
  return names_quantization(words) || may_name_quantization(words) || names_optimizer_state(path);
}

std::vector<Spared> spared_tensors(std::span<const TensorOutline> tensors, bool by_size,
                                   const TensorValues& values) {
  SmallTensors small;
  for (const TensorOutline& tensor : tensors) small.count(elements_in(tensor));
  const std::vector<bool> is_beside = beside_quantized(tensors);
  std::vector<Spared> spared(tensors.size(), Spared::no);
  const auto groups = api::shared_memory_groups(tensors);
  for (const api::SharedMemory& group : groups) {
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
  const std::vector<bool> is_moment = find_moments(tensors, spared, values);
  for (const api::SharedMemory& group : groups) {
    if (std::ranges::none_of(group.tensors, [&](std::size_t i) { return is_moment[i]; })) continue;
    for (const std::size_t i : group.tensors) spared[i] = Spared::yes;
  }
  return spared;
}

bool is_spared_by_values(DType dtype, std::span<const std::uint8_t> data, std::string_view method) {
  if (!lossy::is_lossy_dtype(dtype) || method.find("nan") != std::string_view::npos) return false;
  return !all_blocks(dtype, data, [](std::span<const float> values) { return all_finite(values); });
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
