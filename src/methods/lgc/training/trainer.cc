#include "methods/lgc/training/trainer.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "base/numeric/counter_random.h"

namespace gradwire::lossy {
namespace {

constexpr std::uint32_t kTrainingMagic = 0x544c5747;  // "GWLT"
constexpr std::uint8_t kTrainingVersion = 1;

/// Draws from the ranges with which PyTorch initializes these layers.
NetworkParameters initial_parameters(const Architecture& architecture) {
  constexpr RandomKey kKey(0, 0);
  std::vector<float> values;
  for (const LayerShape& layer : layers_of(architecture)) {
    const std::size_t channels = layer.kind == LayerKind::doubling ? layer.outputs : layer.inputs;
    const float bound = 1 / std::sqrt(static_cast<float>(channels * kernel_size(layer)));
    const auto draw = [&] {
      return bound * (2 * random_unit(kKey, static_cast<std::uint32_t>(values.size())) - 1);
    };
    for (std::size_t i = 0; i < weight_count(layer); ++i) values.push_back(draw());
    for (std::size_t i = 0; i < layer.outputs; ++i)
      values.push_back(architecture.is_linear ? 0 : draw());
  }
  return {.architecture = architecture, .values = std::move(values)};
}

}  // namespace

TrainingRecipe training_recipe(bool is_ring, bool is_linear) {
  // Aligned values have little structure, so a small network suffices for the same code length.
  if (is_linear) {
    return {
        .architecture = {.encoder = {8, 16}, .code = 1, .decoder = {8, 4}, .is_linear = true},
        .is_ring = is_ring,
        .learning_rate = 1e-2F,
        .updates_per_step = 1,
        .batch_values = 4 * kBlockValues,
    };
  }
  return {
      .architecture = {.encoder = {64, 128, 256, 64}, .code = 4, .decoder = {32, 64, 128, 32}},
      .is_ring = is_ring,
      .learning_rate = 3e-3F,
      .updates_per_step = 4,
      .batch_values = 16 * kBlockValues,
  };
}

AutoencoderTrainer::AutoencoderTrainer(const TrainingRecipe& recipe)
    : recipe_(recipe),
      parameters_(initial_parameters(recipe.architecture)),
      first_moments_(parameters_.values.size()),
      second_moments_(parameters_.values.size()),
      loss_(recipe.is_ring),
      gradient_(parameters_.values.size()) {}

AutoencoderTrainer::AutoencoderTrainer(const TrainingRecipe& recipe, ByteSpan saved)
    : AutoencoderTrainer(recipe) {
  ByteReader in(saved);
  if (in.u32("magic") != kTrainingMagic)
    fail(ErrorKind::corrupt, "invalid LGC training state: bad magic number at byte 0");
  if (const unsigned version = in.u8("version"); version != kTrainingVersion)
    fail(ErrorKind::unsupported, "LGC training state: version {} found, this build reads {}",
         version, kTrainingVersion);
  const std::size_t count = gradient_.size();
  if (const std::size_t found = in.u32("parameters"); found != count)
    fail(ErrorKind::corrupt, "LGC training state: {} parameters found, this decoder has {}", found,
         count);
  updates_ = in.u64("updates");
  parameters_.values = read_floats(in, "weights", count);
  first_moments_ = read_floats(in, "first moments", count);
  second_moments_ = read_floats(in, "second moments", count);
  if (std::ranges::min(second_moments_) < 0)
    fail(ErrorKind::corrupt, "LGC training state: a second moment is negative");
  replay_.read(in, recipe_.architecture);
  in.expect_end("LGC training state");
}

void AutoencoderTrainer::train() {
  if (replay_.blocks().empty()) return;
  for (unsigned i = 0; i < recipe_.updates_per_step; ++i) {
    loss_.evaluate(parameters_, replay_.draw(recipe_.batch_values, updates_++), gradient_);
    // A rank's values can be many orders of magnitude above the leader's. As under loss scaling, an
    // update that overflows is skipped, because it would ruin Adam's moments for good.
    if (std::ranges::all_of(gradient_, [](float value) { return std::isfinite(value * value); }))
      apply_adam();
  }
}

// This is Kingma and Ba's algorithm, with their default constants.
void AutoencoderTrainer::apply_adam() {
  constexpr float kBeta1 = 0.9F;
  constexpr float kBeta2 = 0.999F;
  constexpr float kEpsilon = 1e-8F;
  const auto bias_correction = [this](double beta) {
    return static_cast<float>(1 / (1 - std::pow(beta, static_cast<double>(updates_))));
  };
  const float step = recipe_.learning_rate * bias_correction(kBeta1);
  const float root_correction = std::sqrt(bias_correction(kBeta2));
  for (std::size_t i = 0; i < gradient_.size(); ++i) {
    first_moments_[i] += (1 - kBeta1) * (gradient_[i] - first_moments_[i]);
    second_moments_[i] += (1 - kBeta2) * (gradient_[i] * gradient_[i] - second_moments_[i]);
    parameters_.values[i] -=
        step * first_moments_[i] / (std::sqrt(second_moments_[i]) * root_correction + kEpsilon);
  }
}

Bytes AutoencoderTrainer::save() const {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(kTrainingMagic);
  out.u8(kTrainingVersion);
  out.u32(static_cast<std::uint32_t>(parameters_.values.size()));
  out.u64(updates_);
  out.bytes(bytes_of(parameters_.values));
  out.bytes(bytes_of(first_moments_));
  out.bytes(bytes_of(second_moments_));
  replay_.write(out);
  return bytes;
}

std::size_t AutoencoderTrainer::saved_bound(const Architecture& architecture) {
  // Each of the three arrays is smaller than a stored network by more than a third of the header.
  return 3 * stored_size(architecture) + ReplayBuffer::stored_bound(architecture);
}

}  // namespace gradwire::lossy
