// What a channel runs, one after the other: a transaction, or a round of gossip.
#pragma once

#include <atomic>
#include <string>

#include "gradwire/mpi.h"

namespace gradwire::mpi {

struct ChannelState;

/// It must not end before it is over.
class Task {
 public:
  Task() = default;
  virtual ~Task() = default;
  Task(const Task&) = delete;
  Task& operator=(const Task&) = delete;
  Task(Task&&) = delete;
  Task& operator=(Task&&) = delete;

  /// Once this is true, the channel has let go of it.
  bool is_over() const noexcept { return is_over_.load(std::memory_order_acquire); }
  const std::optional<Error>& error() const noexcept { return error_; }
  /// Returns what this rank has sent.
  const AllreduceStats& stats() const noexcept { return stats_; }

 protected:
  enum class Progress : std::uint8_t { none, some, over };

  /// Errors use it.
  virtual std::string_view name() const = 0;
  /// Does what can be done without waiting. What it throws breaks the channel.
  virtual Progress progress(ChannelState& state) = 0;
  /// Asks all ranks to answer, so that `awaited` can name those that do not.
  virtual void call_roll() {}
  virtual std::string awaited() const = 0;
  /// Tells whether only the thread that has last used the channel may advance it.
  virtual bool needs_own_thread() const { return false; }
  virtual bool has_time_limit() const { return true; }
  /// It is called before the task is over with an error.
  virtual void forget() {}

  void set_error(std::optional<Error> error) noexcept { error_ = std::move(error); }
  AllreduceStats& counters() noexcept { return stats_; }

 private:
  friend class Channel;

  std::atomic<bool> is_over_ = false;
  std::optional<Error> error_;
  AllreduceStats stats_;
};

}  // namespace gradwire::mpi
