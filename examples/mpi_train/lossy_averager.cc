// All the calls that a training loop makes to a lossy method. docs/guide/cpp.md explains them.
#include <iostream>

#include "averager.h"
#include "gradwire/lossy.h"
#include "gradwire/mpi.h"
#include "network.h"
#include "world.h"

namespace {

std::vector<gradwire::LossyTensor> lossy_tensors() {
  std::vector<gradwire::LossyTensor> tensors;
  for (const Parameter& parameter : parameters())
    tensors.push_back({.name = parameter.name, .shape = parameter.shape});
  return tensors;
}

class LossyAverager : public Averager {
 public:
  LossyAverager(const std::string& spec, float momentum)
      : group_(gradwire::mpi::local_group(MPI_COMM_WORLD, spec, lossy_tensors())),
        state_(spec, group_.node(), group_.node_count()),
        bucket_(state_, /*index=*/0, gradwire::DType::f32, lossy_tensors(), group_),
        spec_(spec),
        momentum_(momentum) {}

  ExchangeReport average(std::span<float> gradient) override {
    ExchangeReport report;
    report.with_momentum = hand_over_momentum();
    report.bytes_sent = exchange(gradient);
    report.delays = delays_to_compensate();
    state_.end_step(/*applied=*/true);
    print_new_warning();
    return report;
  }

  /// Only sgc gives the ranks different means.
  bool needs_resync() const override {
    return state_.resync_interval() > 0 && state_.step() % state_.resync_interval() == 0;
  }

  std::vector<std::uint8_t> save() const override { return state_.save(); }
  gradwire::LocalGroup group() const override { return group_; }

  /// The residuals lie where the saved group has put them, so a resumed run keeps that group.
  void load(const gradwire::LocalGroup& group, std::span<const std::uint8_t> saved) override {
    if (world_rank() == 0 && group.nodes != group_.nodes)
      std::cerr << "warning: the checkpoint groups the ranks differently, which may be slower\n";
    group_ = group;
    state_ = gradwire::LossyState(spec_, group_.node(), group_.node_count());
    bucket_ = gradwire::LossyBucket(state_, 0, gradwire::DType::f32, lossy_tensors(), group_);
    state_.load(saved);
  }

 private:
  /// dgc and lgc apply momentum before they compress. An adjustment lasts for one step.
  std::set<std::string> hand_over_momentum() {
    std::set<std::string> names;
    for (const Parameter& parameter : parameters()) {
      if (!state_.has_momentum(parameter.name)) continue;
      state_.adjust(parameter.name, {.momentum = momentum_});
      names.insert(parameter.name);
    }
    return names;
  }

  std::uint64_t exchange(std::span<float> gradient) {
    try {
      const auto stats = gradwire::mpi::allreduce(bucket_, gradient.data(), MPI_COMM_WORLD);
      return stats.to_owners.sent() + stats.from_owners.sent();
    } catch (const gradwire::Error& error) {
      state_.end_step(/*applied=*/false);
      // The ranks disagree, or the connection is lost. Another batch would not help.
      if (error.kind() == gradwire::ErrorKind::transport) throw;
      throw FailedStep(error.what());
    }
  }

  std::map<std::string, float> delays_to_compensate() const {
    std::map<std::string, float> delays;
    for (const gradwire::LossyDelay& delay : state_.delays())
      if (delay.compensate) delays[delay.name] = static_cast<float>(delay.steps);
    return delays;
  }

  void print_new_warning() {
    const std::string warning = state_.warning(/*with_adam=*/false);
    if (world_rank() == 0 && !warning.empty() && printed_.insert(warning).second)
      std::cerr << "warning: " << warning << '\n';
  }

  gradwire::LocalGroup group_;
  gradwire::LossyState state_;  // It is declared before the bucket, which it must outlive.
  gradwire::LossyBucket bucket_;
  std::string spec_;
  float momentum_;
  std::set<std::string> printed_;
};

}  // namespace

std::unique_ptr<Averager> make_lossy_averager(const std::string& spec, float momentum) {
  return std::make_unique<LossyAverager>(spec, momentum);
}
