// Which saved residuals and momenta a rank takes over when a job resumes in another layout.
//
// Replica j of R inherits the sum of the old replicas j, j + R, ..., scaled so that the mean over
// the replicas stays the same. Of that, each rank gets the elements of its own shard.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "lossy/coder/coder.h"

namespace gradwire::lossy {

/// The part of a tensor for which one rank keeps a state.
struct Shard {
  using Shape = std::vector<std::uint64_t>;

  static Shard whole(const Shape& shape, unsigned replica, unsigned replicas);
  /// Returns a slice of it, such as one rank of a node codes. See LocalGroup::kSliced.
  Shard rows(std::uint64_t first, std::uint64_t count) const;
  bool is_empty() const;

  unsigned replica = 0;
  unsigned replicas = 1;
  Shape padded;          ///< This is the shape of its arrays.
  Shape offsets, sizes;  ///< These place it in the whole tensor.
};

/// The elements of one array that a new shard inherits from an old one.
class Inheritance {
 public:
  /// Throws invalid_argument if the shards have unequal numbers of axes, or exceed their arrays.
  Inheritance(Shard source, Shard target, LossyArray kind);

  std::uint64_t size() const noexcept { return size_; }
  /// Copies them out of the source's array.
  void cut(std::span<const float> array, std::span<float> part) const;

 private:
  friend class Heir;

  /// Adds the result of `cut` to the target's array.
  template <typename Sum>
  void add(std::span<const float> part, std::span<Sum> array) const;
  /// Calls `visit` for each run of elements, with its starts in the shard's array and in the part,
  /// and its length.
  void for_runs(const Shard& shard, std::size_t array_size, std::size_t part_size,
                const std::function<void(std::size_t, std::size_t, std::size_t)>& visit) const;

  Shard source_, target_;
  Shard::Shape offsets_, sizes_;
  std::uint64_t size_ = 0;
};

/// Fills the state of a new shard, whose arrays are zero at first, from those of old ones.
class Heir {
 public:
  struct Ancestor {
    const TensorCoder* coder;
    Shard shard;
  };

  /// The coder must outlive it.
  Heir(TensorCoder& coder, Shard shard, unsigned old_replicas)
      : coder_(&coder), shard_(std::move(shard)), old_replicas_(old_replicas) {}

  /// Takes what all replicas of this shard have alike: warm starts, thresholds and the momentum of
  /// the means. It precedes all else. Without it, `take` does so for the first such replica.
  void take_shared(const TensorCoder& old);
  /// Adds what it inherits of states that are in memory, in the order of their replicas.
  /// The terms of one call are rounded once.
  void take(std::span<const Ancestor> old);
  /// Adds the result of Inheritance::cut on another rank.
  void take(const Shard& source, LossyArray kind, std::span<const float> part);
  /// Scales an array, once all that it inherits has been added.
  void finish(LossyArray kind);
  void finish();

 private:
  TensorCoder* coder_;
  Shard shard_;
  unsigned old_replicas_;
  bool has_shared_ = false;
};

/// Returns the warning of a run that cannot use a checkpoint's residuals.
std::string afresh_warning(std::string_view saved_spec, std::string_view spec);

}  // namespace gradwire::lossy
