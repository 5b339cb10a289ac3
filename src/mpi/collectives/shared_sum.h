// Sums within a node through shared memory. Each stretch of a buffer has an owner among the node's
// ranks, which adds all their values of it and hands them the result.
//
// If all have their values in their shared buffers, the owners work there. Otherwise the values
// pass through each rank's small area, which stays in the cache. In a round, a rank
//
//   1. copies a piece of each other owner's stretches to its area, and counts the round as staged;
//   2. once all have, adds its own piece, puts the result where it found their terms, and counts it
//      as summed;
//   3. once all have, collects their results from its own area.
//
// So a cache line moves between cores twice, and not four times as with separate places for
// results. The area holds two rounds. A rank stages one only after it has collected the one before
// the last, so the two counters also tell when a slot is free again.
#pragma once

#include "mpi/collectives/addition.h"
#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

/// Which of a node's ranks adds which bytes of a buffer. All of them have the same.
class Ownership {
 public:
  /// Nobody owns anything yet.
  explicit Ownership(std::size_t ranks) : stretches_(ranks) {}
  static Ownership in_equal_shares(std::size_t ranks, std::size_t bytes);

  void give(std::size_t owner, std::size_t offset, std::size_t bytes);
  std::size_t bytes_of(std::size_t owner) const;
  /// Takes an owner's stretches as one run of bytes, and calls `visit(offset, at, bytes)` for each
  /// one's part of so many from `first` on. `at` counts from `first`, and `offset` in the buffer.
  template <typename Visit>
  void for_each(std::size_t owner, std::size_t first, std::size_t bytes, const Visit& visit) const;

 private:
  struct Stretch {
    std::size_t offset, begin, end;  ///< The last two count in the owner's run.
  };
  std::vector<std::vector<Stretch>> stretches_;
};

class SharedSum final : public Collective {
 public:
  /// Between the two halves, the owners can exchange their sums with other nodes.
  enum class Halves : std::uint8_t { sums, results, both };

  /// The ownership must outlive it. The half `results` works on `buffers.out` alone.
  SharedSum(Context& context, const Addition& addition, const Ownership& ownership, Buffers buffers,
            Halves halves);

  bool progress() override;
  bool is_done() const override { return stage_ == Stage::done; }

 private:
  enum class Stage : std::uint8_t { queued, announced, in_place, staged, done };
  using Queue = SharedLayout::Queue;

  Queue& queue_of(unsigned rank) const;
  std::uint8_t* slot(unsigned rank, std::uint64_t round, unsigned owner) const;
  bool have_all(std::atomic<std::uint64_t> Queue::* counter, std::uint64_t rounds) const;
  void find_area(unsigned rank);
  void announce();
  bool meet();
  void serve(std::size_t offset, std::size_t bytes);
  bool work_in_place();
  bool work_in_rounds();
  void stage();
  void sum();
  void collect();
  void finish();

  Context* context_;
  Addition addition_;
  const Ownership* ownership_;
  Buffers buffers_;
  Halves halves_;
  SharedTurns* turns_;
  std::uint64_t ticket_;
  unsigned own_, ranks_;
  std::size_t slot_bytes_;
  Stage stage_ = Stage::queued;
  std::span<const std::shared_ptr<SharedSegment>> shared_buffers_;
  std::vector<std::uint8_t*> areas_;
  std::vector<std::uint8_t*> shared_;  ///< These are the ranks' values, if all are shared.
  std::size_t worked_bytes_ = 0;
  std::uint64_t rounds_ = 1, staged_ = 0, summed_ = 0, collected_ = 0;
  std::vector<const std::uint8_t*> terms_;
  std::vector<std::uint8_t*> outputs_;
};

}  // namespace gradwire::mpi
