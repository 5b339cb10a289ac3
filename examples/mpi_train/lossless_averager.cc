// The plain all-reduce, and its lossless replacement. Neither has state to save.
#include "averager.h"
#include "gradwire/methods.h"
#include "gradwire/mpi.h"
#include "network.h"
#include "world.h"

namespace {

class DenseAverager : public Averager {
 public:
  ExchangeReport average(std::span<float> gradient) override {
    const auto count = static_cast<int>(gradient.size());
    MPI_Allreduce(MPI_IN_PLACE, gradient.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    const unsigned ranks = world_size();
    for (float& value : gradient) value /= static_cast<float>(ranks);
    ExchangeReport report;
    // MPI does not report its traffic. This is what a ring all-reduce sends.
    report.bytes_sent = 2 * gradient.size_bytes() * (ranks - 1) / ranks;
    return report;
  }
};

class LosslessAverager : public Averager {
 public:
  explicit LosslessAverager(const std::string& spec) {
    options_.compress = gradwire::parse_method(spec);
    options_.mean = true;
    options_.order = gradwire::SumOrder::node;
    for (const Parameter& parameter : parameters())
      options_.tensors.push_back({.shape = parameter.shape});
  }

  ExchangeReport average(std::span<float> gradient) override {
    const auto count = static_cast<MPI_Count>(gradient.size());
    const gradwire::ExchangeStats stats = gradwire::mpi::allreduce(
        MPI_IN_PLACE, gradient.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD, options_);
    ExchangeReport report;
    report.bytes_sent = stats.to_owners.sent() + stats.from_owners.sent();
    return report;
  }

 private:
  gradwire::mpi::Options options_;
};

}  // namespace

std::unique_ptr<Averager> make_dense_averager() { return std::make_unique<DenseAverager>(); }

std::unique_ptr<Averager> make_lossless_averager(const std::string& spec) {
  return std::make_unique<LosslessAverager>(spec);
}
