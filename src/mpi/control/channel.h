// Runs the tasks of a communicator one after the other, and ends them if nothing moves.
//
// A channel that nobody holds any more takes its leave in a last task, without waiting. A peer that
// makes a call instead thus learns that it would wait in vain. MPI_Finalize completes those tasks.
#pragma once

#include <chrono>
#include <mutex>
#include <thread>

#include "mpi/control/channel_state.h"
#include "mpi/control/task.h"

namespace gradwire::mpi {

class Channel {
 public:
  /// Use the next two.
  Channel(MPI_Comm comm, bool is_private);

  /// Returns the channel of a user's communicator, which its first use makes, collectively.
  static std::shared_ptr<Channel> of(MPI_Comm comm);
  /// Returns null instead of making one.
  static std::shared_ptr<Channel> find(MPI_Comm comm);
  /// Counts those of this process.
  static std::size_t count();
  /// Collective. Returns a further channel, whose tasks only its own `poll` advances.
  static std::shared_ptr<Channel> open(MPI_Comm comm);

  const Communicator& communicator() const noexcept { return communicator_; }
  /// Between tasks, the holder of a private channel may read it.
  const ChannelState& state() const noexcept { return *state_; }
  /// Replaces the last task, which is by default a transaction that says so.
  void set_farewell(std::unique_ptr<Task> task) noexcept { farewell_ = std::move(task); }

  /// On a broken channel, the task is over at once with that error.
  void start(Task& task);
  void wait(const Task& task);
  /// Does both, and throws the task's error.
  void run(Task& task);
  /// Advances this channel or, if it has to wait, the others. Returns whether it has done anything.
  /// After timeout() without progress, and a roll call, it breaks the channel.
  bool poll();
  /// Another thread may be advancing the task.
  AllreduceStats stats_of(const Task& task);

 private:
  using Clock = std::chrono::steady_clock;

  static std::shared_ptr<Channel> connect(MPI_Comm comm, bool is_private);
  static void finalize() noexcept;
  template <typename Condition>
  void wait_until(const Condition& is_met);
  bool is_connecting();
  void leave() noexcept;
  bool advance_others();
  // These need the lock.
  bool advance();
  bool step();
  void count_idle_time();
  void break_all(const Error& reason);

  std::mutex mutex_;
  bool is_private_;
  std::thread::id user_;  ///< This thread was the last to start or poll a task.
  Clock::time_point last_poll_ = Clock::now();
  std::chrono::duration<double> idle_{};
  std::optional<Clock::time_point> roll_call_;  ///< The first task has timed out then.
  Communicator communicator_;
  std::unique_ptr<ChannelState> state_;
  std::vector<Task*> queue_;
  std::unique_ptr<Task> farewell_;
  std::optional<Error> broken_;
};

}  // namespace gradwire::mpi
