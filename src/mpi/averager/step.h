// The exchanges of one training step, as a state machine that never waits.
//
// Buckets are exchanged one at a time, in an order that all ranks share. The last one is held back
// until the backward pass has ended, so every rank can still report a failure in place of a bucket.
// All ranks see the same error, and so skip the same remaining buckets.
//
// Usually that is all, because a lossy method's findings ride in the last call's flags. But a rank
// that has left a parameter unused, or that would like another order, raises a further flag. The
// ranks then compare notes in one more all-reduce.
#pragma once

#include <mutex>

#include "mpi/averager/reducer.h"
#include "mpi/channel.h"

namespace gradwire::mpi {

class Step {
 public:
  enum class Progress : std::uint8_t {
    moved,
    waits_for_peers,
    waits_for_gradients,
    done,
  };

  /// `order` lists the buckets. With `may_reorder`, the step finds a better one if there is any.
  /// The other arguments must outlive it.
  Step(const Layout& layout, Reducer& reducer, Channel& channel, std::span<std::uint8_t> buffer,
       std::vector<std::size_t> order, bool may_reorder);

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
  std::uint32_t findings() const noexcept { return findings_; }
  const std::vector<std::size_t>& next_order() const noexcept { return order_; }
  const std::vector<ExchangeStats>& stats() const noexcept { return stats_; }

 private:
  Progress move();
  std::optional<Call> next_call();
  Call share_notes();
  void end_call(const Operation& operation);
  void take_notes();
  void count_down(std::size_t parameter);

  const Layout* layout_;
  Reducer* reducer_;
  Channel* channel_;
  std::span<std::uint8_t> buffer_;
  bool may_reorder_;

  /// It guards the members up to the next blank line.
  std::mutex mutex_;
  std::vector<bool> is_ready_;
  std::vector<std::uint8_t> is_used_here_;  ///< Threads use its elements independently.
  std::vector<std::size_t> missing_;        ///< These count each bucket's parameters down.
  std::vector<std::size_t> completed_;      ///< This is the order in which buckets became ready.
  std::optional<Error> failure_;
  bool is_closed_ = false;

  std::vector<std::size_t> order_;
  std::size_t exchanged_ = 0;  ///< So many buckets of `order_` have their means.
  std::shared_ptr<Operation> operation_;
  std::vector<float> notes_;  ///< They have each parameter's use, and each bucket's position.
  std::vector<bool> is_used_anywhere_;
  std::uint32_t findings_ = 0;
  std::vector<ExchangeStats> stats_;
  std::optional<Error> error_;
  bool is_done_ = false;
};

}  // namespace gradwire::mpi
