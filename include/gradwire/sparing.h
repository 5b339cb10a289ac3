// Which tensors of a model lossy compression leaves exact. Files, batches and version stores all
// follow this rule, which docs/guide/tensors.md describes.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gradwire/dtype.h"

namespace gradwire {

/// A view with gaps between shorter runs of elements is spared. In a checkpoint file, each run
/// costs a few bytes to describe, so such a view is not stored apart from its storage.
inline constexpr std::uint64_t kLeastRunBytes = 32;

/// A tensor without its values.
struct TensorOutline {
  std::string name;
  DType dtype = DType::f32;
  std::vector<std::uint64_t> shape;
  /// Tensors can share memory only within one address space, such as a device; 0 is none.
  std::uint64_t space = 0;
  std::uint64_t address = 0;
  std::vector<std::int64_t> strides;  ///< in bytes, one per dimension if there is a space
  std::optional<bool> exact;          ///< the user's choice, which replaces the rule
};

enum class Spared {
  no,
  small,  ///< exact, unless a budget cannot be met otherwise
  yes,
};

/// Whether a name is that of quantization scales (`mlp.weight_scale_inv`) or of optimizer state
/// (`state.0.exp_avg_sq`). Their small values matter as much as their large ones, so a small L2
/// error can ruin them.
bool is_scale_or_optimizer_state(std::string_view name);

/// Whether no value is negative or NaN, and the smallest is less than half of the largest, as with
/// variances and scales. False for dtypes other than f64, f32, bf16 and f16.
bool has_values_of_scale(DType dtype, std::span<const std::uint8_t> data);

/// Returns the elements of the tensor at an index. They need to stay only until the next call.
using TensorValues = std::function<std::span<const std::uint8_t>(std::size_t)>;

/// Spares quantization parameters, optimizer state, views that overlap, repeat elements or are
/// finely strided, and with `by_size` small tensors. Whatever shares memory with a spared tensor is
/// spared too, even against `exact`. With `values`, it finds optimizer moments under any name:
/// tensors with the values of a scale, and others of their shape whose magnitudes differ widely.
std::vector<Spared> spared_tensors(std::span<const TensorOutline> tensors, bool by_size = true,
                                   const TensorValues& values = {});

/// Whether a model's tensor stays exact under a lossy `method` because it has NaN or infinity, as
/// masks and packed weights do. A method with the parameter `nan` decides that itself.
bool is_spared_by_values(DType dtype, std::span<const std::uint8_t> data, std::string_view method);

/// The quantization parameters and optimizer state, which must not underflow in a cast because
/// other values are multiplied or divided by them. `exact = false` takes a tensor out.
std::vector<bool> tensors_needing_range(std::span<const TensorOutline> tensors);

}  // namespace gradwire
