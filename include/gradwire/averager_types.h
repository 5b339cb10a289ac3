// What a program tells a GradientAverager of its model and optimizer. See averager.h.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <variant>
#include <vector>

#include "gradwire/dtype.h"

namespace gradwire::mpi {

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them

/// A tensor of the model.
struct ParameterInfo {
  std::string name;                  ///< It is unique in the model, and lasts over restarts.
  std::vector<std::uint64_t> shape;  ///< The axes are in memory order.
  DType dtype = DType::f32;          ///< A trained parameter has f32, bf16, f16 or f64.
  /// Otherwise it has no gradient and no place in the buffer, but the ranks still compare it.
  bool is_trained = true;
};

/// SGD in PyTorch's form. For a mean gradient g that includes any weight decay, a step computes
/// `velocity = momentum * velocity + (1 - dampening) * g`.
struct SgdSettings {
  double momentum = 0;
  double dampening = 0;
  bool nesterov = false;
  /// The averager sets this if the method has already applied the momentum. The mean is then added
  /// to the step directly, times 1 - dampening, and only the weight decay enters the velocity. The
  /// mean has the size of a gradient, so that dampening is negative.
  bool mean_is_velocity = false;
  /// The optimizer has a velocity from earlier steps. This serves only to warn of a resumed job
  /// that has not loaded its averager.
  bool has_stepped = false;
};

/// Adam and AdamW.
struct AdamSettings {
  double beta1 = 0.9;
  double beta2 = 0.999;
  /// The parameter's optimizer steps so far. By default they are the averager's successful steps.
  std::optional<std::uint64_t> steps = {};
};

/// An optimizer whose settings the averager cannot adapt.
struct OtherOptimizer {
  std::string name;                     ///< Warnings use it.
  std::optional<double> momentum = {};  ///< It is empty if it is unknown.
};

/// A parameter's gradient, as a framework holds it between two steps.
struct SeenGradient {
  std::size_t parameter = 0;
  bool exists = true;
  /// They are in host memory, and laid out like the parameter's part of the buffer.
  std::span<const std::uint8_t> values = {};
  /// For `note_seen_applied` after a single pass, it can take the place of the values.
  std::optional<double> norm = {};
  bool has_stepped = false;  ///< Its optimizer has applied the last mean without a report.
};

/// A number that all ranks must share, such as a learning rate.
struct SharedOption {
  std::string name;  ///< Errors use it.
  double value = 0;  ///< Whole numbers must be equal, and others equal within rounding.
};

/// Bytes of the program's own, of which a checkpoint keeps each rank's, such as the position of a
/// data loader. They pass through all ranks, so they should be small.
struct RankState {
  std::string name;
  /// It is called in each save, also on a rank that has joined, and before `load`.
  std::function<std::string()> save;
  /// It is called before the weights change, unless the checkpoint has none of this name and rank.
  /// If loading then fails, it is called again with what `save` has returned.
  std::function<void(const std::string&)> load;
};

// NOLINTEND(readability-redundant-member-init)

/// Fills `values` with a trained parameter's weights number `first`, `first + stride` and so on, in
/// memory order. It returns the dtype in which they are stored, which tells how they are rounded.
using WeightReader = std::function<DType(std::size_t parameter, std::size_t first,
                                         std::size_t stride, std::span<double> values)>;

using OptimizerSettings = std::variant<SgdSettings, AdamSettings, OtherOptimizer>;

}  // namespace gradwire::mpi
