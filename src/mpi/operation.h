// One all-reduce over MPI as a state machine: its exchanges, then everybody's status.
// In: a checked call; progress().
// Out: the result in the call's buffer, or an error that is the same on all ranks.
// Assumes: all ranks run their operations of a communicator in the same order, one at a time.
//
// A rank that stops, for its own failure or a peer's, still takes what is on its way to it. Hence
// the communicator stays usable. agreement.h tells how the ranks learn of a failure.
#pragma once

#include <map>

#include "mpi/agreement.h"
#include "mpi/attendance.h"
#include "mpi/relay.h"

namespace gradwire::mpi {

class Operation {
 public:
  Operation(const Group& group, Call call);

  /// Does what can be done without waiting; false when that was nothing. `number` counts the
  /// operations of the communicator; plans and number stay the same from call to call. Throws when
  /// the communicator is broken.
  bool progress(Plans& plans, std::uint32_t number);
  /// True once all ranks are known to have ended.
  bool is_over() const noexcept { return over_; }
  const std::optional<Error>& error() const noexcept { return error_; }
  const ExchangeStats& stats() const noexcept { return stats_; }
  /// After a success, returns the OR of all ranks' Call::flags.
  std::uint32_t flags() const { return agreement_->flags(); }
  bool is_lossy() const noexcept { return call_.lossy != nullptr; }
  const std::string& name() const noexcept { return call_.name; }
  /// It is empty unless the call has a slot, and its vote has been counted.
  const Attendance& attendance() const noexcept { return attendance_; }
  /// A rank that waits for a briefing gets none if all have joined, and its call then ends.
  const std::optional<std::string>& briefing() const noexcept { return briefing_; }
  /// After a briefing, gives the call that this rank follows.
  void resolve(Call call) { resolved_ = std::move(call); }
  /// Gives the call up, and asks all ranks to answer, so that awaited() can name those that do not.
  void call_roll() { agreement_->call_roll(); }
  std::string awaited() const { return agreement_->awaited(); }
  /// Ends it without waiting for the peers, who are told the reason if that is still possible.
  void abandon(const Error& error, const std::string& reason);
  /// Forgets what calls of this kind have agreed on; all ranks do it after an error.
  void forget(Plans& plans);

 private:
  bool move(Plans& plans, std::uint32_t number);
  void start(Plans& plans, std::uint32_t number);
  bool prepare(Plans& plans);
  bool await_briefing();
  void take_attendance();

  // Steps of this rank.
  bool advance(const Plans& plans, std::uint32_t number);
  std::optional<Error> refusal() const;
  Ending ending_of(const Error& error) const;
  void refuse();
  std::size_t exchanges() const noexcept;
  void begin_exchange(std::uint32_t number);
  bool transfer();

  // What peers send.
  bool listen();
  bool receive_data();
  bool drain(unsigned peer);

  void stop();
  void end(Ending ending);

  Group group_;
  Call call_;
  Streams streams_;
  std::optional<Agreement> agreement_;  ///< from the start on
  std::optional<Relay> relay_;          ///< of a call with a parcel
  Attendance attendance_;
  std::optional<Arrived> arrived_briefing_;
  std::optional<std::string> briefing_;
  std::optional<Call> resolved_;
  std::map<unsigned, Arrived> texts_;               ///< by peer: those that are being received
  std::vector<ExchangeBucket>* buckets_ = nullptr;  ///< of calls that are not lossy
  std::size_t bucket_ = 0;                          ///< the next one to start
  std::size_t element_ = 0;  ///< where the next one begins, in bytes of the buffer
  Multiplexer* multiplexer_ = nullptr;
  std::map<std::uint32_t, std::unique_ptr<Exchange>> running_;  ///< by ticket
  ExchangeStats stats_;
  std::optional<Error> error_;
  bool ended_ = false, over_ = false;
};

}  // namespace gradwire::mpi
