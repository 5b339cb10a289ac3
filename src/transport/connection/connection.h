// What Sender and Receiver have in common: progress, help from the pool, and failure.
//
// A connection carries ordered messages in one direction. It has no thread of its own and never
// blocks: its owner calls progress() for as long as a message is open. Each call does a few steps,
// such as coding a piece or moving it through a socket, and asks the pool to do further steps at
// the same time. An owner that sleeps meanwhile uses watch() and step() instead. One mutex guards
// the state, and is released during coding and socket calls.
//
// While its owner codes a piece, no connection gets a new message or completes one. So where cores
// are idle, progress() hands large messages over: it only finds out what can be done, and wakes as
// many workers. They never wait for a socket, and sleep when they have run out of work.
#pragma once

#include <atomic>
#include <optional>

#include "base/threads/mutex.h"
#include "gradwire/error.h"
#include "transport/connection/context.h"
#include "transport/policy/coding_rule.h"
#include "transport/policy/socket_count.h"
#include "transport/sockets/poller.h"

namespace gradwire::transport {

/// What a sender believes about its link. A figure is 0 until it has been measured.
struct LinkFigures {
  double bytes_per_s = 0;
  double round_trip_s = 0;  ///< without any queue
};

/// The state of one send or receive. The sizes are valid once `is_done` is set.
struct Completion {
  std::atomic<bool> is_done = false;
  std::size_t bytes = 0;           ///< of the message
  std::size_t wire_bytes = 0;      ///< what was written or read, headers included
  std::size_t repeated_bytes = 0;  ///< of a send: the part for pieces that were sent again
  Tally tally;                     ///< of a send with an encoder
  PayloadTally payloads;           ///< of the same, without repeats
  Savings savings;                 ///< of the same, without repeats
  /// These applied to the last piece of a send.
  CodingDecision coding;
  SocketDecision sockets;
  LinkFigures link;
  UsableThreads threads;  ///< So many could work when the message was done.
};

class Connection : private WorkerPool::Task {
 public:
  /// Advances all open messages, and returns whether this one is done. Once the connection has
  /// failed, it throws an Error that names the peer for every message that is not.
  bool progress(const Completion& message);

  /// Returns when no thread of the pool uses the memory of any message. They do so again only after
  /// the next message or progress(). An owner calls this before it frees abandoned messages.
  void pause_workers() { context_->workers().withdraw(*this); }

  /// Does a bounded amount of work and returns whether there was any.
  bool step() noexcept final { return step_as(Role::worker); }
  /// Adds the sockets that step() waits for, and returns whether it has work without them.
  bool watch(Poller& poller);
  /// Counts the messages that were completed, and a failure.
  std::uint64_t events() const noexcept { return events_; }
  std::optional<Error> failure();
  /// Fails the connection, which the peer notices.
  void abort(const Error& error);

 protected:
  /// A dispatcher does only what takes little time, and hands the rest over to the pool.
  enum class Role : std::uint8_t { worker, dispatcher };

  explicit Connection(std::shared_ptr<Context> context) : context_(std::move(context)) {}

  /// Does a bounded amount of work and returns whether there was any. An exception fails the
  /// connection.
  virtual bool advance(Role role) GRADWIRE_REQUIRES(mutex_) = 0;
  virtual bool watch_sockets(Poller& poller) GRADWIRE_REQUIRES(mutex_) = 0;
  /// Lets the peer notice that this side has failed.
  virtual void shut_down_sockets() noexcept GRADWIRE_REQUIRES(mutex_) = 0;

  /// Returns the result of `work`, or false if it throws. That fails the connection.
  template <typename Work>
  bool guarded(const Work& work) noexcept GRADWIRE_REQUIRES(mutex_) {
    try {
      return work();
    } catch (const Error& error) {
      record_failure(error.kind(), error.what());
    } catch (const std::exception& error) {
      record_failure(ErrorKind::io, error.what());
    }
    return false;
  }

  Context& context() const noexcept { return *context_; }
  const Options& options() const noexcept { return context_->options(); }
  /// Precedes long work. The pool continues this connection if it has more, or else the others.
  /// It releases the mutex meanwhile, as hand_over() does.
  void request_help(bool has_more) GRADWIRE_REQUIRES(mutex_);
  /// The role in which progress() would now do a step.
  Role role_of_owner() const noexcept;
  /// Whether a thread in this role leaves so many bytes to the pool.
  bool hands_over(Role role, std::size_t bytes) const noexcept;
  /// Wakes a worker for each of so many steps that can run at once.
  void hand_over(std::size_t steps) GRADWIRE_REQUIRES(mutex_);
  void set_has_open_messages(bool has_any) { context_->workers().set_pending(*this, has_any); }
  void count_event() noexcept { ++events_; }
  void set_peer(std::string peer) GRADWIRE_REQUIRES(mutex_) { peer_ = std::move(peer); }
  bool has_failed() const GRADWIRE_REQUIRES(mutex_) { return error_.has_value(); }

  Mutex mutex_;  // NOLINT(*-non-private-member-variables-in-classes,*-identifier-naming):
                 // annotations name it.

 private:
  bool step_as(Role role) noexcept;
  void record_failure(ErrorKind kind, const char* cause) GRADWIRE_REQUIRES(mutex_);

  std::shared_ptr<Context> context_;
  std::string peer_ GRADWIRE_GUARDED_BY(mutex_);
  std::optional<Error> error_ GRADWIRE_GUARDED_BY(mutex_);
  std::atomic<std::uint64_t> events_ = 0;
  Clock::time_point next_dispatch_;  ///< Only progress() uses it.
};

}  // namespace gradwire::transport
