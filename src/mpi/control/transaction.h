// Runs any number of collectives at once, between an opening and a closing vote.
//
// The opening vote compares a hash of the ranks' calls, and tells whether any has refused its own.
// Data need not wait for it. The closing vote tells whether all have succeeded, so a transaction
// that cannot fail on the way has none. After a failure, see failure_report.h.
#pragma once

#include "mpi/control/channel_state.h"
#include "mpi/control/failure_report.h"
#include "mpi/control/task.h"

namespace gradwire::mpi {

/// A subclass says what the call is, and supplies its collectives.
class Transaction : public Task {
 public:
  /// Gives this rank's slot of the Attendance, and what it tells the ranks that wait for a briefing
  /// if it leads. A channel's transactions all have a slot, or none has.
  void attend(std::uint64_t slot, std::shared_ptr<Bytes> briefing) noexcept {
    slot_ = slot;
    briefing_ = std::move(briefing);
  }
  /// Tells whether any rank has declined it. Its error then means nothing.
  bool is_declined() const noexcept { return is_declined_; }

 protected:
  /// What the ranks compare, and what else a call puts into the opening vote.
  struct Proposal {
    std::optional<std::uint64_t> signature;       ///< Without one, it agrees to any call.
    std::optional<std::uint64_t> decisions = {};  // NOLINT(*-redundant-member-init)
    /// It is at least 1 if a collective or `supply` can throw. Bit 0 of the first word is taken.
    std::size_t closing_words = 0;
    ByteSpan values = {};  // NOLINT(*-redundant-member-init): see BallotSum
    bool leaves = false;   ///< This rank makes no further call.
    bool declines = false;
  };

  /// Checks the call, and may already `run` collectives. What it throws refuses the call.
  virtual Proposal propose() = 0;
  /// Returns a line for each thing that the signature covers, and then for the decisions, if any.
  virtual std::string describe() const = 0;
  /// Runs the collectives that can start by now. Returns true once there will be no further one.
  virtual bool supply() { return true; }
  /// A collective is done, and the opening vote has confirmed the call.
  virtual void finish(std::size_t /*id*/) {}
  /// Sets this rank's bits of the closing vote, when all its collectives are done.
  virtual void conclude(std::span<std::uint64_t> /*words*/) {}
  /// Returns how this rank reports what one of those has thrown.
  virtual Ending ending_of(const Error& error) const {
    return {.cause = Ending::Cause::own, .kind = error.kind(), .what = error.what()};
  }

  /// Call it in `propose`. Returns how to send so many bytes, and learns from the time that it
  /// takes.
  Way choose(std::uint64_t name, std::uint64_t bytes, bool may_be_whole, bool may_code);
  void run(std::unique_ptr<Collective> collective, std::size_t id = 0);
  /// The collective must last as long as the transaction.
  void run(Collective& collective);
  /// Ends this rank's part with an error that takes precedence over any difference of the calls.
  void refuse(const Error& error);

  /// These hold from `propose` on. The state's `opening`, `attendance` and `closing` have the
  /// votes' results until the channel's next task begins.
  ChannelState& state() const noexcept { return *state_; }
  Context& context() const noexcept { return state_->context; }
  bool is_opened() const noexcept { return phase_ > Phase::opening; }
  bool has_ended() const noexcept { return ending_.has_value(); }

  Progress progress(ChannelState& state) override;
  /// Advances the opening vote alone, and returns whether it has done anything.
  bool open(ChannelState& state);

 private:
  enum class Phase : std::uint8_t { queued, opening, opened, closing, closed };

  void call_roll() final;
  std::string awaited() const final;

  void begin();
  void take_opening();
  bool work();
  bool receive();
  bool close();
  void end(Ending ending);
  void report();
  Progress settle();
  Progress advance(ChannelState& state);

  ChannelState* state_ = nullptr;
  std::optional<std::uint64_t> slot_;
  std::shared_ptr<Bytes> briefing_;
  Phase phase_ = Phase::queued;
  Timed timed_;
  std::optional<Stopwatch> stopwatch_;
  bool is_declined_ = false;
  bool may_fail_ = false;
  bool has_started_any_ = false;
  std::uint64_t idle_rounds_ = 0;
  std::optional<Ending> ending_;
  std::optional<FailureReport> report_;
  bool calls_roll_ = false;
};

/// The last transaction of a rank, which succeeds if it is the last one of all.
class Farewell final : public Transaction {
  std::string_view name() const override { return "leaving"; }
  Proposal propose() override { return {.signature = {}, .leaves = true}; }
  std::string describe() const override { return ""; }
};

}  // namespace gradwire::mpi
