// The exchanges of one training step, as a state machine that never waits.
//
// Buckets are exchanged one at a time, in an order that all ranks share. The last one is held back
// until the backward pass has ended, so every rank can still report a failure in place of a bucket.
// All ranks see the same error, and so skip the same remaining buckets.
//
// Usually that is all, because a lossy method's findings ride in the last call's flags. But a rank
// that has left a parameter unused, or that would like another order, raises a further flag. The
// ranks then compare notes in one more all-reduce. A rank whose replica differs raises another, and
// says how in one more call.
//
// If the ranks give numbers of samples, or some are known to have joined, a census comes first.
#pragma once

#include <mutex>

#include "mpi/averager/reducer.h"
#include "mpi/averager/replicas.h"
#include "mpi/averager/team.h"

namespace gradwire::mpi {

class Step {
 public:
  enum class Progress : std::uint8_t {
    moved,
    waits_for_peers,
    waits_for_gradients,
    done,
  };

  struct Plan {
    std::vector<std::size_t> order;  ///< It lists the buckets.
    bool may_reorder = false;        ///< The step finds a better order if there is any.
    std::optional<std::uint64_t> samples;
  };

  /// All but the plan must outlive it.
  Step(const Layout& layout, Reducer& reducer, Team& team, Replicas& replicas,
       std::span<std::uint8_t> buffer, Plan plan);
  /// Tells whether it has something to do before the first gradient.
  bool counts_samples() const noexcept { return has_census_; }

  // Any thread may call these.
  /// Returns whether the parameter has completed a bucket. A wrong call fails the step.
  bool mark_ready(std::size_t parameter, bool is_used);
  /// Only the first reason counts.
  void fail(const Error& reason);
  /// Ends the backward pass. Parameters that are not ready become unused and zero.
  void close();

  /// Does what can be done without waiting, on one thread at a time.
  Progress advance() noexcept;

  // These hold once the step is done.
  const std::optional<Error>& error() const noexcept { return error_; }
  /// Tells by parameter whether any rank has used it.
  const std::vector<bool>& is_used() const noexcept { return is_used_anywhere_; }
  /// Returns the OR of all ranks' Reducer::findings.
  std::uint32_t findings() const noexcept { return flags_ >> kFindingsShift; }
  const std::vector<std::size_t>& next_order() const noexcept { return order_; }
  const std::vector<ExchangeStats>& stats() const noexcept { return stats_; }

 private:
  static constexpr std::uint32_t kNotesFlag = 1;
  static constexpr std::uint32_t kDifferenceFlag = 2;
  static constexpr unsigned kFindingsShift = 2;

  /// It names the call that is running or comes next.
  enum class Phase : std::uint8_t { census, bucket, repair, difference, notes, done };

  Progress move();
  std::optional<Call> next_call();
  Call take_census();
  std::optional<Call> exchange_bucket();
  void attach_checks(Call& call, std::size_t bucket, bool has_notes);
  Call tell_difference() const;
  Call share_notes();
  void end_call(const Operation& operation);
  void end_bucket();
  void take_notes();
  void count_down(std::size_t parameter);

  const Layout* layout_;
  Reducer* reducer_;
  Team* team_;
  Replicas* replicas_;
  std::span<std::uint8_t> buffer_;
  bool may_reorder_;
  std::optional<std::uint64_t> samples_;
  bool has_census_;
  bool has_samples_;  ///< Otherwise this rank contributes nothing.

  /// It guards the members up to the next blank line.
  std::mutex mutex_;
  std::vector<bool> is_ready_;
  std::vector<std::uint8_t> is_used_here_;  ///< Threads use its elements independently.
  std::vector<std::size_t> missing_;        ///< These count each bucket's parameters down.
  std::vector<std::size_t> completed_;      ///< This is the order in which buckets became ready.
  std::optional<Error> failure_;
  bool is_closed_ = false;

  std::vector<std::size_t> order_;
  Phase phase_;
  Weighting weighting_;
  /// This is set if only the first bucket's vote has shown that some ranks have joined.
  std::optional<Attendance> late_census_;
  std::size_t exchanged_ = 0;  ///< So many buckets of `order_` have their means.
  std::shared_ptr<Operation> operation_;
  std::vector<float> notes_;  ///< They have each parameter's use, and each bucket's position.
  std::vector<bool> is_used_anywhere_;
  std::uint32_t flags_ = 0;  ///< These are those of the last bucket.
  std::optional<std::string> difference_;
  std::vector<ExchangeStats> stats_;
  std::optional<Error> error_;
};

}  // namespace gradwire::mpi
