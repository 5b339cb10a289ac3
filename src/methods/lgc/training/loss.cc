#include "methods/lgc/training/loss.h"

#include <algorithm>

namespace gradwire::lossy {
namespace {

Sequence values_of_rank(const LearningSample& block, unsigned rank) {
  Sequence values;
  values.reset(block.values.size() / block.world, 1);
  std::copy_n(&block.values[rank * values.length], values.length, values.at(0));
  return values;
}

/// Adds one rank's term to a mean over `world` ranks, which starts as an empty sequence.
void add_to_mean(const Sequence& term, unsigned world, Sequence& mean) {
  if (mean.values.empty()) mean.reset(term.length, term.width);
  for (std::size_t i = 0; i < term.values.size(); ++i)
    mean.values[i] += term.values[i] / static_cast<float>(world);
}

}  // namespace

double AutoencoderLoss::evaluate(const NetworkParameters& parameters,
                                 std::span<const LearningSample* const> batch,
                                 std::span<float> gradient) {
  const std::vector<LayerShape> layers = layers_of(parameters.architecture);
  encoder_.reset(std::span(layers).first(layers.size() / 2), parameters.values);
  decoder_.reset(std::span(layers).last(layers.size() / 2), parameters.values);
  loss_ = 0;
  const bool is_linear = parameters.architecture.is_linear;
  const float weight = 1.0F / static_cast<float>(batch.size());
  for (const LearningSample* block : batch) {
    if (is_linear && is_ring_) {
      // Each rank's error stays in its residual, and with a linear decoder they bound the mean's.
      for (unsigned rank = 0; rank < block->world; ++rank)
        add_reconstruction_loss(*block, rank, weight / static_cast<float>(block->world));
    } else if (is_linear) {
      add_reconstruction_loss(*block, block->leader, weight);
    } else if (is_ring_) {
      add_ring_loss(*block, weight);
    } else {
      add_server_loss(*block, weight);
    }
  }
  encoder_.write_gradient(gradient);
  decoder_.write_gradient(gradient);
  // A linear network keeps its biases at zero, so that scaling a code scales its decoded values.
  if (is_linear)
    for (const LayerShape& layer : layers)
      std::ranges::fill(gradient.subspan(layer.offset + weight_count(layer), layer.outputs), 0.0F);
  return loss_;
}

void AutoencoderLoss::add_reconstruction_loss(const LearningSample& block, unsigned rank,
                                              float weight) {
  encoded_.resize(1);
  const Sequence values = values_of_rank(block, rank);
  add_squared_error(decode(encoder_.forward(values, encoded_.front())), values, weight);
  decoder_.backward(decoded_, gradient_);
  encoder_.backward(encoded_.front(), gradient_);
}

// The decoded mean of the codes should be the mean of the values.
void AutoencoderLoss::add_ring_loss(const LearningSample& block, float weight) {
  const Sequence& decoded = decode(encode_all(block));
  Sequence mean_values;
  for (const Activations& rank : encoded_) add_to_mean(rank.front(), block.world, mean_values);
  add_squared_error(decoded, mean_values, weight);
  decoder_.backward(decoded_, gradient_);
  Sequence code_gradient = gradient_;
  for (float& value : code_gradient.elements()) value /= static_cast<float>(block.world);
  for (const Activations& rank : encoded_) {
    gradient_ = code_gradient;
    encoder_.backward(rank, gradient_);
  }
}

// Half of the loss is the error of the leader's decoded code against each rank's values. The other
// half is the mean squared distance between the codes of two ranks.
void AutoencoderLoss::add_server_loss(const LearningSample& block, float weight) {
  const auto world = static_cast<float>(block.world);
  const Sequence mean_code = encode_all(block);
  const Sequence& decoded = decode(encoded_[block.leader].back());
  for (const Activations& rank : encoded_)
    add_squared_error(decoded, rank.front(), weight / (2 * world));
  decoder_.backward(decoded_, gradient_);
  const Sequence leader_gradient = gradient_;
  for (unsigned rank = 0; rank < block.world; ++rank) {
    gradient_.reset(mean_code.length, mean_code.width);
    if (rank == block.leader) gradient_ = leader_gradient;
    // The mean over pairs is 2 / (world - 1) times the sum of the squared distances from the mean
    // code. The mean minimizes that sum, so no gradient flows through it.
    if (block.world > 1) add_squared_error(encoded_[rank].back(), mean_code, weight / (world - 1));
    encoder_.backward(encoded_[rank], gradient_);
  }
}

Sequence AutoencoderLoss::encode_all(const LearningSample& block) {
  encoded_.resize(block.world);
  Sequence mean;
  for (unsigned rank = 0; rank < block.world; ++rank)
    add_to_mean(encoder_.forward(values_of_rank(block, rank), encoded_[rank]), block.world, mean);
  return mean;
}

const Sequence& AutoencoderLoss::decode(const Sequence& code) {
  const Sequence& decoded = decoder_.forward(code, decoded_);
  gradient_.reset(decoded.length, decoded.width);
  return decoded;
}

void AutoencoderLoss::add_squared_error(const Sequence& found, const Sequence& target,
                                        float weight) {
  const std::span<float> gradient = gradient_.elements();
  const float share = weight / static_cast<float>(gradient.size());
  for (std::size_t i = 0; i < gradient.size(); ++i) {
    const float error = found.elements()[i] - target.elements()[i];
    loss_ += static_cast<double>(share * error * error);
    gradient[i] += 2 * share * error;
  }
}

}  // namespace gradwire::lossy
