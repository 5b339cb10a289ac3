// Learned gradient compression. The caller trains the network on the samples collected here.
#pragma once

#include <map>

#include "methods/experimental/lgc/network.h"
#include "methods/learned.h"

namespace gradwire::lossy {

struct LgcOptions {
  bool is_ring = true;      ///< decode the mean of all ranks' codes; otherwise the leader's code
  bool is_linear = true;    ///< collect samples for a network with a linear decoder
  std::uint64_t learn = 0;  ///< training steps after `start`
  std::uint64_t min_coded = 0;   ///< `min_count` from `topk_below` elements on
  std::uint64_t topk_below = 0;  ///< smaller tensors bypass the network
  double innovation = 0;  ///< unless is_ring: fraction of elements that each rank sends itself
};

class Lgc final : public LearnedMethod {
 public:
  Lgc(Pipeline pipeline, const LgcOptions& options)
      : LearnedMethod(std::move(pipeline)), options_(options) {}

  exchange::ExchangeFactory plan(const exchange::LossyLayout& layout) override;
  bool spans_model() const override { return true; }
  Pipeline pipeline_for(std::span<const std::uint64_t> shape) const override;
  ByteSpan shared_state() const noexcept override;
  void load_shared_state(ByteSpan bytes) override;
  std::string agreement() const override;

  const LgcOptions& options() const noexcept { return options_; }
  std::optional<Network>& network() noexcept { return network_; }
  void set_network(ByteSpan bytes) override;
  Training training() const noexcept override {
    return {
        .is_ring = options_.is_ring,
        .has_linear_decoder = options_.is_linear,
        .steps = options_.learn,
    };
  }

  /// Samples are ordered by the start of their exchanges, which is the same on all ranks.
  std::uint64_t next_sequence() noexcept { return started_++; }
  /// Drops the samples of earlier steps.
  void add_sample(std::uint64_t step, std::uint64_t sequence, LearningSample sample);
  std::vector<LearningSample> take_samples() override;

 private:
  LgcOptions options_;
  std::optional<Network> network_;
  std::map<std::uint64_t, LearningSample> samples_;
  std::uint64_t started_ = 0, sampled_step_ = 0;
};

std::unique_ptr<Exchange> start_lgc_rounds(const exchange::LossyCall& call, Lgc& method);

}  // namespace gradwire::lossy
