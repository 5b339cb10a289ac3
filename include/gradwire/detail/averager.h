// What DataParallel needs of a GradientAverager beyond its public calls. The library implements it.
#pragma once

#include "gradwire/averager.h"
#include "gradwire/detail/inventory.h"

namespace gradwire::mpi::detail {

/// One of the objects of a checkpoint.
struct RunObject {
  // NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
  std::string name = {};
  GradientAverager* averager;
  Contents* contents;
  std::span<const SeenGradient> left = {};  ///< See `save_seen`.
  // NOLINTEND(readability-redundant-member-init)
};

class Averager : public GradientAverager {
 public:
  using GradientAverager::GradientAverager;

  int rank() const noexcept;
  /// Tells whether a lossy method takes any gradient. A cast alone is none.
  bool is_lossy() const noexcept;
  /// Collective. Returns the root's `bytes`, whose size the other ranks need not know.
  std::vector<std::uint8_t> broadcast_bytes(std::string_view name, std::vector<std::uint8_t> bytes,
                                            int root = 0);
  /// Collective. Runs `work`, which must not communicate. All ranks throw if it throws on any, or
  /// if the texts that it returns differ. The error then quotes the first line that does.
  void agree(std::string_view name, const std::function<std::string()>& work);
  /// Tells whether `resync` would do anything, for a caller that must first gather its weights.
  bool needs_resync() const noexcept;
  /// Tells whether the steps so far may have given the ranks different means, as "sgc" does.
  bool may_have_drifted() const;

  /// Promises the next two reports, and to apply each mean with the settings that it needs. `held`
  /// lists the parameters of the optimizer.
  void watch(std::span<const std::size_t> held);
  /// Reports the awaited gradients before each backward pass. The next step accumulates onto those
  /// that are still there, which its buffer must then include.
  void note_seen_left(std::span<const SeenGradient> gradients);
  /// Reports the gradients of all held parameters before the optimizer's step.
  void note_seen_applied(std::span<const SeenGradient> gradients);
  bool is_awaited(std::size_t parameter) const;
  /// Saves the state as it would be after that report of the awaited gradients.
  std::vector<std::uint8_t> save_seen(std::span<const SeenGradient> left) const;
  /// Collective, after each optimizer step and in place of `note_weights`. Now and then it takes a
  /// sample, which the next step compares without failing. It returns those of the parameters
  /// `among` that have differed on some rank, and the caller must broadcast them from rank 0. While
  /// a rank has joined it returns none, because all weights are broadcast after that.
  std::vector<std::size_t> compare_weights(const WeightReader& read,
                                           std::span<const std::size_t> among);
  /// Objects of one process with the same number train the same tensors, so each may replace the
  /// other's checkpoint.
  void identify_model(std::uint64_t number);
  /// These are collective. Without `step`, the first object's successful steps are saved. Loading
  /// returns the step, or nothing if there is no checkpoint.
  static void save_objects(const std::filesystem::path& folder,
                           const std::vector<RunObject>& objects,
                           std::optional<std::uint64_t> step);
  static std::optional<std::uint64_t> load_objects(const std::filesystem::path& folder,
                                                   const std::vector<RunObject>& objects);
};

}  // namespace gradwire::mpi::detail
