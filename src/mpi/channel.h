// The library's own communicator beside a user's, and the operations on it.
// In: a user's communicator; operations.
// Out: operations carried out one after the other.
// Assumes: MPI is initialized; all ranks start the same operations in the same order.
#pragma once

#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>

#include "mpi/operation.h"

namespace gradwire::mpi {

class Channel : public std::enable_shared_from_this<Channel> {
 public:
  /// Collective: begins to duplicate the communicator.
  explicit Channel(MPI_Comm comm);
  ~Channel();
  Channel(const Channel&) = delete;
  Channel& operator=(const Channel&) = delete;

  /// The channel of a communicator, made at its first use and kept as an attribute of it.
  static std::shared_ptr<Channel> of(MPI_Comm comm);
  /// Collective: a further channel, for a caller that sends its own messages on group().
  static std::shared_ptr<Channel> duplicate(MPI_Comm comm);

  const Group& group() const noexcept { return group_; }
  std::shared_ptr<Operation> start(Call call);
  /// Waits until an operation with the slot kWaits has its briefing, or is over.
  void await_briefing(const Operation& operation);
  /// See Operation::resolve.
  void resolve(Operation& operation, Call call);
  /// Runs a call to its end, and throws its error.
  ExchangeStats run(Call call);
  /// Runs a call without data. Returns the ranks' identities.
  std::vector<NodeIdentity> meet(Call call);
  /// Copies the operation's counters. Once true, the operation may be read without the lock.
  bool is_over(const Operation& operation, ExchangeStats& stats);
  /// Advances this channel or, if it has to wait, the others. False when nothing could be done.
  /// Fails all operations after timeout() without progress, and a roll call.
  bool poll();
  bool advance_others();
  void wait(const std::function<bool()>& is_done);

 private:
  using Clock = std::chrono::steady_clock;

  bool is_connecting();
  // These need the lock.
  bool advance();
  bool step();
  void count_idle_time();
  void break_all(const std::string& reason);

  std::mutex mutex_;
  std::thread::id user_;  ///< the last thread that started or polled an operation
  Clock::time_point last_poll_ = Clock::now();
  std::chrono::duration<double> idle_{};
  std::optional<Clock::time_point> roll_call_;  ///< when the first operation has timed out
  MPI_Request duplication_ = MPI_REQUEST_NULL;
  Group group_;
  std::deque<std::shared_ptr<Operation>> queue_;
  Plans plans_;
  std::uint32_t number_ = 0;  ///< operations that are over; it names the step in headers
  std::optional<Error> broken_;
  std::deque<std::shared_ptr<Operation>> abandoned_;  ///< MPI may still use their memory
};

}  // namespace gradwire::mpi
