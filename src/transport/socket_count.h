// Decides how many sockets a sender uses.
//
// More sockets help where TCP's window limits a path, which shows as data that waits in the sockets
// although the round trip reveals no queue at the link. Only then does the sender try more of them,
// and it keeps them only if the measured throughput rises. After a failed trial it
// tries again only if the link gets clearly slower, or after a long time.
#pragma once

#include "transport/socket.h"

namespace gradwire::transport {

class SocketCount {
 public:
  SocketCount(unsigned min, unsigned max) : max_(max), settled_(min), wanted_(min) {}

  unsigned wanted() const noexcept { return wanted_; }
  /// Lowers the limit, because no further socket could be opened.
  void limit_to(unsigned max);

  /// The sender has data again. Its idle time is left out of the throughput, because that depends
  /// on the job's other connections and not on the number of this one's sockets.
  void resume(Clock::time_point now) { last_record_ = now; }
  /// Records that the sockets have accepted `bytes` more, and the state of one of them.
  void record(Clock::time_point now, std::size_t bytes, const TcpState& state);

 private:
  /// Sums over one measurement.
  struct Period {
    double seconds = 0;
    double bytes = 0;
    double samples = 0;
    double samples_with_waiting_data = 0;
    double relative_round_trips = 0;
  };

  void judge(const Period& period);
  double settled_bytes_per_s() const;
  bool may_try_again() const;
  void change_to(unsigned count);

  unsigned max_;
  unsigned settled_;  ///< differs from `wanted_` during a trial
  unsigned wanted_;
  std::array<double, 3> recent_bytes_per_s_{};  ///< of the latest periods outside failed trials
  std::size_t periods_ = 0;                     ///< that have been entered there
  double full_link_bytes_per_s_ = 0;            ///< which the last trial could not beat, or 0
  bool is_warm_ = false;                        ///< new sockets are past TCP's slow start
  unsigned pause_ = 1;  ///< the fewest periods between a failed trial and the next
  unsigned trial_periods_ = 0;
  unsigned periods_since_failure_ = 0;
  Period period_;
  Clock::time_point last_record_;
};

}  // namespace gradwire::transport
