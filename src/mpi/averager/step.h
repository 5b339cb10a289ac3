// The exchange of one training step, as a single transaction.
//
// Each bucket starts when its gradients are ready, in an order that all ranks share, and does not
// wait for those before it. Once the backward pass has ended, the leading rank sends what Replicas
// compares. The opening vote has each rank's samples. The closing vote has the parameters that it
// has used, a lossy method's findings, and at times a better order of the buckets.
#pragma once

#include <mutex>

#include "mpi/averager/reducer.h"
#include "mpi/control/membership.h"
#include "training/host/replicas.h"

namespace gradwire::mpi {

class Step final : public Transaction {
 public:
  enum class Status : std::uint8_t { moved, waits_for_peers, waits_for_gradients, done };

  struct Plan {
    std::vector<std::size_t> order;  ///< It lists the buckets.
    bool may_reorder = false;        ///< The step finds a better order if there is any.
    bool is_serial = false;          ///< Each bucket must end before the next one starts.
    std::optional<std::uint64_t> samples;
  };

  /// All but the plan must outlive it.
  Step(const training::host::Layout& layout, Reducer& reducer, Membership& ranks,
       training::host::Replicas& replicas, std::span<std::uint8_t> buffer, Plan plan);
  /// Casts the opening ballot.
  void start();
  /// Tells whether the first bucket needs the result of that vote.
  bool counts_samples() const noexcept { return counts_samples_; }

  // Any thread may call these.
  /// Returns whether the parameter has completed a bucket. A wrong call fails the step.
  bool mark_ready(std::size_t parameter, bool is_used);
  /// Only the first reason counts.
  void fail(const Error& reason);
  /// Ends the backward pass. Parameters that are not ready become unused and zero.
  void end_pass();

  /// Does what can be done without waiting, on one thread at a time.
  Status advance() noexcept;
  /// Once it is over, fails it if only some ranks have given samples. The opening vote cannot do
  /// that, because a rank that is about to report a failed pass need not know its number.
  void compare_samples();

  // These hold once the step has succeeded, until the averager's next call.
  /// Tells by parameter whether any rank has used it.
  std::vector<bool> is_used() const;
  /// Returns the OR of all ranks' LossyMeans::findings.
  std::uint32_t findings() const { return static_cast<std::uint32_t>(state().closing[0] >> 1U); }
  std::vector<std::size_t> next_order() const;
  /// Tells whether any rank has weights that differ; see Replicas.
  bool has_strays() const;

 private:
  std::string_view name() const override { return "training step"; }
  Proposal propose() override;
  std::string describe() const override;
  bool supply() override;
  void finish(std::size_t id) override;
  void conclude(std::span<std::uint64_t> words) override;
  Ending ending_of(const Error& error) const override;

  /// The closing vote has a word of flags, a bit for each parameter, and then the order.
  std::size_t order_word() const noexcept { return 1 + (is_ready_.size() + 63) / 64; }
  bool is_leader() const;
  bool may_start(std::size_t bucket) const;
  void count_down(std::size_t parameter);

  const training::host::Layout* layout_;
  Reducer* reducer_;
  Membership* ranks_;
  training::host::Replicas* replicas_;
  std::span<std::uint8_t> buffer_;
  Plan plan_;
  bool counts_samples_;
  bool has_samples_;  ///< Otherwise this rank contributes nothing.

  /// It guards the members up to the next blank line.
  std::mutex mutex_;
  std::vector<bool> is_ready_;
  std::vector<std::uint8_t> is_used_here_;  ///< Threads use its elements independently.
  std::vector<std::size_t> missing_;        ///< These count each bucket's parameters down.
  std::vector<std::size_t> completed_;      ///< This is the order in which buckets became ready.
  std::optional<Error> failure_;
  bool has_pass_ended_ = false;

  std::size_t started_ = 0;  ///< These two count buckets.
  std::size_t finished_ = 0;
  std::size_t copied_bytes_ = 0;
  bool waits_for_gradients_ = false;
  bool codes_ = false;
  bool has_checks_ = false;
  Bytes checks_;  ///< These are the leader's, from Replicas::pack.
};

}  // namespace gradwire::mpi
