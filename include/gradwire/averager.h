// Data-parallel training over MPI, for any framework or none. gradwire/libtorch.h builds on it.
// It belongs to the target gradwire::mpi. See docs/guide/cpp.md.
#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include "gradwire/averager_types.h"
#include "gradwire/mpi.h"

namespace gradwire::mpi {

/// This rank's totals since the averager was made. On several nodes, bytes count only if they leave
/// a node. Ranks of a node may send unequal shares, so add them up before you divide.
struct AveragerStats {
  std::uint64_t steps = 0;           ///< These have succeeded.
  std::uint64_t failed_steps = 0;    ///< These have thrown.
  std::uint64_t sent_bytes = 0;      ///< They include headers and `resync`.
  std::uint64_t original_bytes = 0;  ///< This is a rank's share of an uncompressed ring all-reduce.
  double wait_seconds = 0;           ///< This is the communication that overlap has not hidden.
  Algorithm algorithm = Algorithm::none;  ///< This is how the last successful step was exchanged.
};

/// The averager's own buffer for the gradients. Any copy keeps the memory alive.
template <typename Value>
class SharedBuffer : public std::span<Value> {
 public:
  SharedBuffer(std::shared_ptr<void> memory, std::size_t bytes)
      : std::span<Value>(static_cast<Value*>(memory.get()), bytes / sizeof(Value)),
        memory_(std::move(memory)) {}

 private:
  std::shared_ptr<void> memory_;
};

/// Host memory of the caller, such as a std::vector<float>, with a value for each trained element.
class FlatBuffer {
 public:
  FlatBuffer(void* data, std::size_t bytes) noexcept
      : bytes_(static_cast<std::uint8_t*>(data), bytes) {}
  template <std::ranges::contiguous_range Values>
    requires std::ranges::borrowed_range<Values> &&
             (!std::is_same_v<std::ranges::range_value_t<Values>, FlatBuffer>)
  // NOLINTNEXTLINE(*-missing-std-forward, *-reference-overload, *-explicit-*): it is a view
  FlatBuffer(Values&& values) noexcept
      : FlatBuffer(std::ranges::data(values), std::span(values).size_bytes()) {}

  std::span<std::uint8_t> bytes() const noexcept { return bytes_; }

 private:
  std::span<std::uint8_t> bytes_;
};

class GradientAverager;
namespace detail {
class Averager;
}

struct Joiner {
  GradientAverager* averager = nullptr;
  FlatBuffer gradients;
};

/// Collective. It is `join` for all averagers that the loop uses in turn, such as the two of a GAN.
/// All ranks list them in one order. Their steps must not overlap while a rank has joined.
[[nodiscard]] std::vector<std::optional<int>> join_all(const std::vector<Joiner>& joiners);

struct NamedAverager {
  std::string name;
  GradientAverager* averager = nullptr;
  std::vector<std::uint8_t>* model = nullptr;
  std::optional<FlatBuffer> weights = std::nullopt;
};

/// Collective. These are GradientAverager's calls for several averagers, whose checkpoints are then
/// replaced together. Loading may take only some, and returns false if there is no checkpoint.
void save_checkpoint(const std::filesystem::path& folder, const std::vector<NamedAverager>& all);
bool load_checkpoint(const std::filesystem::path& folder, const std::vector<NamedAverager>& all);

/// Averages a model's gradients over the ranks of a communicator, losslessly or by a lossy method.
///
/// Parameters are numbered as they were given. Their gradients lie in one buffer of the caller. If
/// all have one dtype, they lie densely in that order; otherwise `offset` tells where.
///
/// The constructor, a step and the calls that say so are collective. They use a communicator of
/// their own and the limit of `set_timeout`, and all ranks throw the same Error, also if they make
/// different calls. After a step has thrown, skip the optimizer and go on with the next batch,
/// unless the kind is `transport`: then the ranks disagree or the connection is lost.
///
/// Use an averager from one thread at a time, except for `ready`. It may outlive MPI_Finalize.
class GradientAverager {
 public:
  /// `spec` names a method, such as "hhuff" or "dgc". List the parameters in the order of the
  /// forward pass. Throws Error(transport) and names the difference if the ranks' arguments differ.
  GradientAverager(MPI_Comm comm, std::string_view spec, std::vector<ParameterInfo> parameters);
  /// The same with the spec "auto", which is lossless, and compresses only where that saves time.
  GradientAverager(MPI_Comm comm, std::vector<ParameterInfo> parameters)
      : GradientAverager(comm, "auto", std::move(parameters)) {}
  /// Fails a step that has begun, because the other ranks wait for it.
  ~GradientAverager();
  GradientAverager(GradientAverager&&) noexcept;
  GradientAverager& operator=(GradientAverager&&) noexcept;
  GradientAverager(const GradientAverager&) = delete;
  GradientAverager& operator=(const GradientAverager&) = delete;

  /// Returns the size of the buffer.
  std::size_t bytes() const noexcept;
  /// Returns the byte of the buffer at which a trained parameter starts.
  std::size_t offset(std::size_t parameter) const;
  /// Returns a buffer of that size, at first of zeros, which the node's other ranks can map. If all
  /// pass theirs to a step, they add their gradients in place. Each call returns the same one.
  template <typename Value = float>
  SharedBuffer<Value> shared_buffer() {
    return {own_buffer(), bytes()};
  }

  /// Describes the optimizer of all parameters, or of one. Call it before the first step and after
  /// each change, alike on all ranks.
  void set_optimizer(const OptimizerSettings& settings, std::optional<std::size_t> parameter = {});
  /// These return the settings with which to apply the last step's mean. If a lossy method has
  /// changed them, further steps fail until the loop has read them or called `discard`. They throw
  /// Error(invalid_argument) unless the parameter has such an optimizer.
  SgdSettings sgd(std::size_t parameter) const;
  AdamSettings adam(std::size_t parameter) const;

  /// Takes a whole step: it replaces this rank's gradients by the mean over all ranks.
  ///
  /// With `samples`, each rank's gradients are the mean over so many samples, and the result is the
  /// mean over the samples of all ranks. All ranks of a step give a number, or none does. A rank
  /// with 0 has used no parameter, and its values are ignored. The numbers are exchanged first,
  /// which after `begin` overlaps with the backward pass.
  void average(FlatBuffer gradients, std::optional<std::uint64_t> samples = {});

  /// Begins a step that overlaps with the backward pass. Until `finish`, a thread of the averager
  /// calls MPI, so the caller may do that only under MPI_THREAD_MULTIPLE. If MPI allows no
  /// such thread, `finish` does all the work.
  void begin(FlatBuffer gradients, std::optional<std::uint64_t> samples = {});
  /// Hands over one parameter's part of the buffer until `finish`. Any thread may call it. With
  /// `is_used` false, the values count only if another rank has used the parameter.
  void ready(std::size_t parameter, bool is_used = true);
  /// Ends the step, and returns when the buffer holds the means. Parameters that were not ready
  /// count as unused and zero. If this rank's backward pass has failed, pass the reason: all ranks
  /// then throw it as Error(invalid_argument), with or without `samples` on this rank.
  void finish(std::optional<std::string_view> failure = {});
  /// Tells whether any rank has used the parameter in the last step. If none has, its part of the
  /// buffer means nothing, and a lossy method has left its state unchanged.
  bool is_used(std::size_t parameter) const;

  /// Collective. Returns the mean of the ranks' values, weighted by their samples, with the same
  /// bits on all ranks. It is 0 if there are no samples.
  double mean(double value, std::uint64_t samples = 1);
  /// The same for several values, in place.
  void mean(std::span<double> values, std::uint64_t samples = 1);
  /// Collective, for a rank whose data has ended. Until all ranks have called it, this rank takes
  /// part in their steps, `mean`, `resync` and saves, without samples. It uses `gradients` as its
  /// buffer, and outlasts failed steps. If any rank has only followed a call, it returns a rank
  /// that has not, from which the caller must then broadcast the weights, buffers and optimizer.
  ///
  /// Under error feedback, a step without `samples` learns of a new such rank only after it has
  /// coded its first bucket. That bucket counts the rank as a gradient of zeros, once.
  [[nodiscard]] std::optional<int> join(FlatBuffer gradients);

  // These keep the replicas equal. "Rank 0" is the first rank that has not joined.

  /// Collective. Gives all ranks the root's contents of these parts, such as the initial weights.
  /// The ranks compare `name` and the sizes first.
  void broadcast(std::string_view name, std::span<const FlatBuffer> parts, int root = 0);
  void broadcast(std::string_view name, FlatBuffer data, int root = 0) {
    broadcast(name, std::span(&data, 1), root);
  }

  /// Every later step compares these, and throws Error(transport) with the name of one that
  /// differs. Call it between steps.
  void set_options(std::vector<SharedOption> options);
  /// Call it before each step, with the weights laid out like the gradients. Now and then it takes
  /// a sample, and the step throws Error(transport) with the name of a tensor that differs by more
  /// than rounding. The drift that "sgc" allows is no difference.
  void note_weights(FlatBuffer weights);
  void note_weights(const WeightReader& read);
  /// Call it before `finish` or `average`, with this rank's buffers, such as the statistics of
  /// batch normalization. Their memory must last until the step has ended. Rank 0 sends those that
  /// have changed since the last step, beside the last gradients. Sizes may change and differ.
  void note_buffers(std::vector<std::span<const std::uint8_t>> buffers);
  /// Returns a buffer as rank 0 had it in the last successful step that was given buffers.
  std::span<const std::uint8_t> buffer(std::size_t index) const;

  // A lossy method keeps parts of each gradient for later steps, so it must hear what the loop does
  // with them. All ranks make these calls alike, between steps. They do not communicate, and
  // lossless specs ignore them.

  /// Tells by what the loss is multiplied from now on, if at all. While a scale is set, 1 included,
  /// a gradient that is not finite makes the means NaN on all ranks instead of throwing.
  void set_loss_scale(std::optional<double> scale);
  /// Takes the means as the optimizer gets them, if the loop clips or otherwise edits them. A spike
  /// that was clipped then stays clipped. Call it in every step.
  void note_applied(FlatBuffer gradients);
  /// Takes the last step back, for a loop that skips its batch.
  void discard();

  /// Collective. Under "sgc" the ranks' weights drift apart. Call this after every optimizer step,
  /// with the weights laid out like the gradients, and it averages them when that is due.
  void resync(FlatBuffer weights);

  AveragerStats stats() const noexcept;
  /// Returns the warnings that have arisen since the last call. Each comes once, and on rank 0.
  std::vector<std::string> take_warnings();

  /// Returns this rank's error-feedback state, between steps. Every rank saves its own.
  std::vector<std::uint8_t> save() const;
  /// Collective. Takes what this rank has saved; after an error nothing has changed. All states
  /// must be of one step. A lossy state needs the same spec, parameters and number of ranks. With
  /// `group`, `saved` comes from LossyState::save in a program that had one bucket of all
  /// parameters with that group.
  void load(std::span<const std::uint8_t> saved, const std::optional<LocalGroup>& group = {});

  /// Collective. Takes the states of all ranks of a job of any size, in their order, and keeps the
  /// mean of their residuals.
  void load_all(std::span<const std::vector<std::uint8_t>> saved);

  /// Adds it to this rank's part of all later checkpoints.
  void add_rank_state(RankState state);
  /// Collective. Saves every rank's state, and rank 0's `model` and `weights`. The weights are laid
  /// out like the gradients, and are stored as named, compressed tensors. `model` has all else,
  /// such as the optimizer. The folder's previous checkpoint stays valid until the new one is
  /// complete; if it is another averager's, this throws. All ranks must share the folder only under
  /// a lossy spec.
  void save_checkpoint(const std::filesystem::path& folder, std::span<const std::uint8_t> model,
                       std::optional<FlatBuffer> weights = {});
  /// Collective. Resumes from that folder on any number of ranks, and returns `model` on all of
  /// them. Pass `weights` if the save had them. Under another spec, it warns and drops the
  /// residuals. It returns nothing if the folder is missing or has no checkpoint, and throws if a
  /// save could not use it either.
  std::optional<std::vector<std::uint8_t>> load_checkpoint(const std::filesystem::path& folder,
                                                           std::optional<FlatBuffer> weights = {});

 private:
  friend class detail::Averager;
  friend std::vector<std::optional<int>> join_all(const std::vector<Joiner>& joiners);

  std::shared_ptr<void> own_buffer();

  class State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire::mpi
