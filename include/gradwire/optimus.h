// Optimus-CC (Song et al. 2023): low-rank activation gradients between pipeline stages.
// See docs/guide/backend.md.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace gradwire {

/// A parsed "optimus" spec. Gradients are row-major matrices with one row per token.
struct Optimus {
  std::string spec;  ///< in canonical form
  unsigned matrix_rank = 0;
  float min_compression = 0;
  bool feedback = false;
  bool epilogue = false;
  double stages = 0;
  unsigned replica_rank = 0;
  std::uint64_t start = 0;

  /// Throws Error(invalid_argument).
  static Optimus parse(std::string_view text);

  /// Selective stage compression: the spec with which the replicas of a stage average gradients.
  std::string replica_spec(unsigned stage, unsigned stage_count) const;
  /// The number of floats in a gradient's factors, or 0 if it is too small to compress.
  std::size_t factor_values(std::size_t rows, std::size_t columns) const;
  /// Multiplies the factors. Throws Error(invalid_argument) if a size does not match.
  void decode(std::span<const float> factors, std::size_t columns, std::span<float> gradient) const;
};

/// The sender's state for one tensor of a link: the warm start and the residual. Not thread-safe.
class OptimusEncoder {
 public:
  /// Throws Error(invalid_argument) if `factor_values` is 0 for this shape.
  OptimusEncoder(const Optimus& settings, std::size_t rows, std::size_t columns);
  ~OptimusEncoder();
  OptimusEncoder(const OptimusEncoder&) = delete;
  OptimusEncoder& operator=(const OptimusEncoder&) = delete;
  OptimusEncoder(OptimusEncoder&&) noexcept;
  OptimusEncoder& operator=(OptimusEncoder&&) noexcept;

  /// Writes P and then Q, column by column, such that P Q^T approximates gradient + residual. The
  /// residual is stored without `loss_scale`. A non-finite gradient gives NaN factors and leaves
  /// the state unchanged. Throws Error(invalid_argument) if a size does not match.
  void encode(std::span<const float> gradient, std::span<float> factors, float loss_scale = 1);

  std::vector<std::uint8_t> save() const;
  /// Throws Error, and changes nothing, if the state is damaged or has another shape or rank.
  void load(std::span<const std::uint8_t> bytes);

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
