// The low-rank state of one tensor. Most tensors are one matrix. A mixture of experts keeps its
// experts' weights stacked in one tensor, and each of those matrices gets factors of its own.
#pragma once

#include "lossy/coder/coder.h"
#include "methods/powersgd/low_rank.h"

namespace gradwire::lossy {

/// Whether a tensor is a stack of matrices that are worth factoring. The weight of a
/// one-dimensional convolution has three dimensions too, but many channels and a short kernel.
bool is_stack(std::span<const std::uint64_t> shape, const LowRankOptions& options);

/// Takes a step as LowRank does. The factors of the matrices lie one behind the other.
class LowRankStack final : public TensorState {
 public:
  LowRankStack(const LowRankOptions& options, const std::string& name,
               std::span<const std::uint64_t> shape);

  std::size_t size() const noexcept { return now_.size(); }
  MatrixView view() const noexcept { return now_.front().view(); }
  std::size_t round_values(unsigned round) const noexcept {
    return size() * now_.front().round_values(round);
  }
  void set_matrix_rank(unsigned rank);

  // These return false if a value or a mean is not finite.
  [[nodiscard]] bool begin(std::span<const float> values, float* factors);
  [[nodiscard]] bool proceed(std::span<const float> values, const float* means, float* factors);
  [[nodiscard]] bool finish(const float* means);

  LowRankMatrix mean() const { return joined(&LowRank::mean_matrix); }
  LowRankMatrix own() const { return joined(&LowRank::own_matrix); }
  double mean_squared_norm() const noexcept;

  std::unique_ptr<TensorState> clone() const override {
    return std::make_unique<LowRankStack>(*this);
  }
  bool is_pending() const noexcept override { return !before_.empty(); }
  void commit() override { before_.clear(); }
  void discard() noexcept override;
  Bytes save() const override;
  std::uint64_t saved_bound() const override;
  void load(ByteSpan bytes) override;

 private:
  LowRankMatrix joined(LowRankMatrix (LowRank::*matrix)() const) const;

  bool is_stack_;
  std::vector<LowRank> now_;
  std::vector<LowRank> before_;  ///< from the start of the step, for `discard`
};

}  // namespace gradwire::lossy
