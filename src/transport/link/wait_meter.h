// Measures how long the bytes of a process wait for the network, per acknowledged byte.
//
// No connection can measure that alone, because it shares the link and the threads with the others.
// So all of them report here, and time in which several were waiting counts once.
//
// The time between two samples counts in full if it ends with a backlog. A short burst is gone by
// the next sample, but TCP has timed it. That time includes the delay of a busy receiver, which
// acknowledges only when it reads. Ranks are about equally busy, so the meter subtracts the time
// that its own process has worked.
#pragma once

#include <atomic>
#include <chrono>

#include "base/threads/mutex.h"
#include "transport/link/link_sample.h"

namespace gradwire::transport {

class WaitMeter {
 public:
  /// A connection's and the meter's totals at the connection's previous sample.
  struct Mark {
    double time_s = 0, acknowledged_bytes = 0, work_s = 0, wait_s = 0, long_wait_s = 0;
  };

  /// Adds time that a polling thread has spent on the pieces of any connection.
  void add_work(std::chrono::nanoseconds time) noexcept {
    work_ns_.fetch_add(time.count(), std::memory_order_relaxed);
  }
  double work_s() const noexcept {
    return 1e-9 * static_cast<double>(work_ns_.load(std::memory_order_relaxed));
  }
  /// Adds what has happened on a connection since its `mark`, and advances that.
  void record(const LinkSample& sample, Mark& mark);
  /// The network counts as slow until it has been measured.
  double seconds_per_byte() const noexcept { return s_per_byte_.load(std::memory_order_relaxed); }
  /// That value levels off below about 1 Gbit/s, because it discounts long waits. This one counts
  /// those that TCP's delivery rate explains. It is 0 until the link is known to be slow.
  double slow_link_seconds_per_byte() const noexcept {
    return slow_s_per_byte_.load(std::memory_order_relaxed);
  }
  /// Whether enough bytes have passed for seconds_per_byte() to be reliable.
  bool is_settled() const noexcept { return is_settled_.load(std::memory_order_relaxed); }

 private:
  std::atomic<bool> is_settled_ = false;
  std::atomic<std::int64_t> work_ns_ = 0;
  std::atomic<double> s_per_byte_ = 1, slow_s_per_byte_ = 0;
  Mutex mutex_;
  double wait_s_ GRADWIRE_GUARDED_BY(mutex_) = 0, long_wait_s_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  // These sums forget the past as more bytes are acknowledged. The initial wait keeps about the
  // first megabytes coded, which a token bucket lets through at once.
  double recent_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 1,
                       recent_wait_s_ GRADWIRE_GUARDED_BY(mutex_) = 1e-3,
                       recent_long_wait_s_ GRADWIRE_GUARDED_BY(mutex_) = 0;
};

}  // namespace gradwire::transport
