#include "training.h"

#include <algorithm>
#include <cmath>
#include <iostream>
#include <limits>
#include <random>

#include "sgd.h"
#include "world.h"

namespace {

constexpr std::size_t kBatchPerRank = 32;
constexpr float kInitialLearningRate = 0.03F;
constexpr int kMaxFailuresInARow = 10;

/// A batch depends only on the step and the rank, so a resumed run draws the same ones.
std::vector<Sample> draw_batch(std::span<const Sample> samples, std::uint64_t step) {
  std::mt19937_64 random(step * world_size() + world_rank());
  std::vector<Sample> batch(kBatchPerRank);
  for (Sample& sample : batch) sample = samples[random() % samples.size()];
  return batch;
}

/// The rate falls linearly. Steps are counted from 1.
float learning_rate(std::uint64_t step, std::uint64_t steps) {
  return kInitialLearningRate * static_cast<float>(steps - step + 1) / static_cast<float>(steps);
}

/// A lossless exchange passes one rank's NaN on to every rank's mean, so they all throw together.
void check_finite(std::span<const float> mean) {
  if (!std::ranges::all_of(mean, [](float value) { return std::isfinite(value); }))
    throw FailedStep("the mean gradient is not finite");
}

}  // namespace

void train(Progress& progress, Averager& averager, std::span<const Sample> samples,
           const Arguments& arguments) {
  auto& [weights, velocity, bytes_sent] = progress;
  const std::uint64_t last = std::min(arguments.steps, arguments.stop_at.value_or(arguments.steps));
  int failures = 0;
  for (std::uint64_t step = bytes_sent.size() + 1; step <= last; ++step) {
    std::vector<float> gradient = loss_gradient(weights, draw_batch(samples, step));
    if (step == arguments.nan_at && world_rank() == 0)
      gradient[0] = std::numeric_limits<float>::quiet_NaN();
    std::uint64_t& bytes = bytes_sent.emplace_back(0);
    try {
      const ExchangeReport report = averager.average(gradient);
      check_finite(gradient);
      const float rate = learning_rate(step, arguments.steps);
      sgd_step(weights, velocity, gradient, rate, arguments.weight_decay, report);
      bytes = report.bytes_sent;
      if (averager.needs_resync()) bytes += make_dense_averager()->average(weights).bytes_sent;
      failures = 0;
    } catch (const FailedStep& failure) {
      if (world_rank() == 0) std::cerr << "skipped step " << step << ": " << failure.what() << '\n';
      if (++failures == kMaxFailuresInARow)
        throw std::runtime_error("too many steps in a row have failed");
    }
  }
}
