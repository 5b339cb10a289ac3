// Chooses a method for each tensor of a model, under a limit on size or on error. A reconstruction
// of AdaDeep's per-layer choice (Liu et al. 2020); see docs/guide/tensors.md.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gradwire/compress.h"
#include "gradwire/sparing.h"

namespace gradwire {

/// Whether a name is that of quantization scales (`mlp.weight_scale_inv`) or of optimizer state
/// (`state.0.exp_avg_sq`). Their small values matter as much as their large ones, so a small L2
/// error can ruin them.
bool is_scale_or_optimizer_state(std::string_view name);

/// Whether a shape has up to 65,536 elements along one axis, as biases and normalization statistics
/// do. They are small, and a model is sensitive to them.
bool is_short_vector(std::span<const std::uint64_t> shape);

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

struct BudgetPlan {
  /// By tensor, in the order added: a spec for ArchiveWriter::add_lossy, or empty for lossless.
  std::vector<std::string> methods;
  double relative_l2 = 0;          ///< over the tensors that may be changed
  double largest_relative_l2 = 0;  ///< of a single tensor
};

/// Unless a budget cannot be met otherwise, SmallTensors stay exact and no tensor gets more than
/// twice the relative error of the whole. Without that bound, tensors of small values would be
/// rounded to zero.
class BudgetPlanner {
 public:
  /// The size of the whole output, headers included, when it is written by a plan.
  using SizeOf = std::function<std::uint64_t(const BudgetPlan&)>;

  /// `options`: those of the ArchiveWriter. Its threads try several methods at once.
  explicit BudgetPlanner(const CompressOptions& options = {}) : options_(options) {}

  /// The lossy methods that are tried.
  static std::span<const std::string> candidates();

  /// Measures the size and error of every candidate; the tensor is not kept. These stay lossless:
  /// dtypes other than f32, bf16 and f16, tensors with NaN or infinity, vectors of up to 65,536
  /// elements, scales and optimizer state, and tensors such as masks that take less than one bit
  /// per element anyway.
  void add(std::string_view name, const TensorView& tensor);
  /// The same with the verdict of spared_tensors(), which replaces the rules on names and sizes.
  void add(const TensorView& tensor, Spared spared);

  /// The least error within `bytes`; the last call of `size_of` is for the returned plan.
  /// Throws Error(invalid_argument), naming the smallest possible size, if nothing fits.
  BudgetPlan fit_size(std::uint64_t bytes, const SizeOf& size_of) const;
  /// The fewest bytes within a relative L2 error. Throws Error(invalid_argument) unless it is at
  /// least 0 and below 1.
  BudgetPlan fit_error(double relative_l2) const;

 private:
  struct Trial {
    double bytes = 0;
    double squared_error = 0;
  };
  struct Measured {
    std::uint64_t elements = 0;
    std::optional<bool> is_small;  ///< if absent, `small_` decides
    double squared_norm = 0;
    std::vector<Trial> trials;  ///< lossless, then the candidates
  };

  using Choice = std::vector<std::size_t>;  ///< a trial of each tensor

  /// The best choice whose total of `limited` is within `capacity`, if there is one, among the
  /// trials with a relative error of at most `tensor_error`. If that is infinite, small tensors may
  /// change too.
  std::optional<Choice> choose(double Trial::* limited, double capacity, double tensor_error) const;
  Choice choose_for_size(double bytes) const;
  BudgetPlan plan_of(const Choice& choice) const;

  CompressOptions options_;
  std::vector<Measured> tensors_;
  SmallTensors small_;
  double squared_norm_ = 0;
};

}  // namespace gradwire
