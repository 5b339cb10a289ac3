// The calls of gradwire::cuda::GradientAverager. Include cuda.h, which has its constructor.
#pragma once

#include <string_view>

#include "gradwire/averager_types.h"
#include "gradwire/cuda_detail.h"

namespace gradwire::cuda {

using mpi::AdamSettings;
using mpi::OptimizerSettings;
using mpi::OtherOptimizer;
using mpi::ParameterInfo;
using mpi::SgdSettings;

/// This rank's totals since the averager was made, for the buckets of a lossy method.
struct AveragerStats {
  std::uint64_t steps = 0;
  std::uint64_t sent_bytes = 0;      ///< to other nodes, or on a single node to other ranks
  std::uint64_t original_bytes = 0;  ///< the same for an uncompressed ring all-reduce
  std::uint64_t repeats = 0;         ///< buckets that were exchanged again
};

/// The calls mean what those of mpi::GradientAverager in averager.h do, and take `bytes()` of the
/// GPU's memory as their buffer. They read and write it on the averager's stream, so let that wait
/// for the gradients, and the optimizer for it. Use an averager from one thread at a time.
class BasicAverager {
 public:
  ~BasicAverager();
  BasicAverager(BasicAverager&&) noexcept;
  BasicAverager& operator=(BasicAverager&&) noexcept;
  BasicAverager(const BasicAverager&) = delete;
  BasicAverager& operator=(const BasicAverager&) = delete;

  std::size_t bytes() const noexcept;
  std::size_t offset(std::size_t parameter) const;

  void set_optimizer(const OptimizerSettings& settings, std::optional<std::size_t> parameter = {});
  SgdSettings sgd(std::size_t parameter) const;
  AdamSettings adam(std::size_t parameter) const;

  void average(void* gradients);
  void begin(void* gradients);
  /// It only queues work, for each bucket that is complete.
  void ready(std::size_t parameter, bool is_used = true);
  /// It waits for the stream. Work that is then queued there sees the means.
  void finish(std::optional<std::string_view> failure = {});
  bool is_used(std::size_t parameter) const;

  void set_loss_scale(std::optional<double> scale);
  /// It waits for the stream.
  void note_applied(const void* gradients);
  void discard();

  AveragerStats stats() const noexcept;
  std::vector<std::string> take_warnings();

  /// These states are those of mpi::GradientAverager, so each loads the other's.
  std::vector<std::uint8_t> save() const;
  void load(std::span<const std::uint8_t> saved);
  void load_all(std::span<const std::vector<std::uint8_t>> saved);

 protected:
  BasicAverager(detail::Handle handle, CUstream_st* stream, std::string_view spec,
                std::vector<ParameterInfo> parameters);

 private:
  class State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire::cuda
