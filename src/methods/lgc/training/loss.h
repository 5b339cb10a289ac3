// The autoencoder's training losses and their gradients. docs/papers/lgc.md describes them.
#pragma once

#include "gradwire/lossy.h"
#include "methods/lgc/sample.h"
#include "methods/lgc/training/backpropagation.h"

namespace gradwire::lossy {

class AutoencoderLoss {
 public:
  /// `is_ring`: the mean of all ranks' codes will be decoded, and otherwise the leader's code.
  explicit AutoencoderLoss(bool is_ring) : is_ring_(is_ring) {}

  /// Returns the mean loss of a batch, and writes its gradient. The batch is not empty, and its
  /// blocks have a padded_length.
  double evaluate(const NetworkParameters& parameters, std::span<const LearningSample* const> batch,
                  std::span<float> gradient);

 private:
  // Each of these adds `weight` times a loss of one block, and backpropagates it.
  void add_reconstruction_loss(const LearningSample& block, unsigned rank, float weight);
  void add_ring_loss(const LearningSample& block, float weight);
  void add_server_loss(const LearningSample& block, float weight);

  /// Leaves each rank's activations in `encoded_`, and returns the mean of their codes.
  Sequence encode_all(const LearningSample& block);
  /// Adds `weight` times the mean squared error, and its derivative by `found` to `gradient_`.
  void add_squared_error(const Sequence& found, const Sequence& target, float weight);
  /// Decodes into `decoded_`, and makes `gradient_` zeros of the result's shape.
  const Sequence& decode(const Sequence& code);

  bool is_ring_;
  double loss_ = 0;
  Backpropagation encoder_;
  Backpropagation decoder_;
  std::vector<Activations> encoded_;  ///< by rank
  Activations decoded_;
  Sequence gradient_;
};

}  // namespace gradwire::lossy
