// Trains the autoencoder of Learned Gradient Compression while the model's first steps go on.
// One step of plain SGD per sample learns next to nothing in 300 steps (docs/papers/lgc.md), so
// this uses Adam and replays earlier samples. The same samples always give the same network.
#pragma once

#include "methods/lgc/training/loss.h"
#include "methods/lgc/training/replay_buffer.h"

namespace gradwire::lossy {

struct TrainingRecipe {
  Architecture architecture;
  bool is_ring = true;
  float learning_rate = 0;
  unsigned updates_per_step = 1;
  std::size_t batch_values = 0;  ///< of all ranks together
};

/// What `lgc` trains for its `mode` and `decoder`.
TrainingRecipe training_recipe(bool is_ring, bool is_linear);

class AutoencoderTrainer {
 public:
  /// Starts from seeded random weights.
  explicit AutoencoderTrainer(const TrainingRecipe& recipe);
  /// Continues from what `save` returned. Throws corrupt, truncated or unsupported.
  AutoencoderTrainer(const TrainingRecipe& recipe, ByteSpan saved);

  void add(const LearningSample& sample) { replay_.add(sample, recipe_.architecture); }
  /// Makes one step's updates, if there are samples. Its cost does not grow with their number.
  void train();

  Bytes network() const { return write_parameters(parameters_); }
  /// Everything that later updates depend on (docs/spec/exchange-protocol.md, section 9.4).
  Bytes save() const;
  static std::size_t saved_bound(const Architecture& architecture);

 private:
  void apply_adam();

  TrainingRecipe recipe_;
  NetworkParameters parameters_;
  std::uint64_t updates_ = 0;
  std::vector<float> first_moments_;
  std::vector<float> second_moments_;
  ReplayBuffer replay_;
  AutoencoderLoss loss_;
  std::vector<float> gradient_;
};

}  // namespace gradwire::lossy
