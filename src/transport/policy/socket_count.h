// Decides how many sockets a sender uses.
//
// More sockets help where TCP's window limits a path, which shows as data that waits in the sockets
// although the round trip reveals no queue at the link. Only then does the sender try more of them,
// and it keeps them only if the measured throughput rises. After a failed trial it
// tries again only if the link gets clearly slower, or after a long time.
//
// On a short path, throughput depends too much on the job for such trials. Clouds limit each flow
// there to 5 or 10 Gbit/s, so sockets are added where they are about that fast, and data still
// waits in the socket or on the path although the host's own card is free.
#pragma once

#include <array>
#include <cstdint>

#include "transport/link/link_estimate.h"

namespace gradwire::transport {

enum class SocketReason : std::uint8_t {
  minimum,  ///< The path is short, or has not been measured yet.
  maximum,
  speeding_up,  ///< TCP is still getting faster by itself.
  little_data,
  full_link,
  trial,
  no_gain,  ///< The last trial has failed.
  few_descriptors,
  refused,     ///< A further socket could not connect.
  flow_limit,  ///< Fewer sockets on this short path seemed to be limited one by one.
};

struct SocketDecision {
  unsigned count = 1;
  SocketReason reason = SocketReason::minimum;
};

class SocketCount {
 public:
  SocketCount(unsigned min, unsigned max) : max_(max), settled_(min), wanted_(min) {}

  SocketDecision decision() const noexcept { return {.count = wanted_, .reason = reason_}; }
  /// Whether the count still awaits a measurement. On a short path, none is ever made.
  bool is_undecided() const noexcept;
  /// Lowers the limit, because no further socket could be opened.
  void limit_to(unsigned max, SocketReason reason);
  /// Undoes the trials, because the path has turned out to be short. The limit stays.
  void return_to(unsigned min);

  /// The sender has data again. Its idle time is left out of the throughput, because that depends
  /// on the job's other connections and not on the number of this one's sockets.
  void resume(double time_s) { last_record_s_ = time_s; }
  /// Records that the sockets have accepted `bytes` more, and the state of one of them.
  void record(double time_s, std::size_t bytes, const TcpState& state);
  /// Takes the estimate after each regular sample of a short path.
  void check_flow_limit(const LinkEstimate& link);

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
  SocketReason reason_after(const Period& period, bool is_rising) const;
  double settled_bytes_per_s() const;
  bool may_try_again() const;
  void change_to(unsigned count);

  unsigned max_;
  unsigned settled_;  ///< differs from `wanted_` during a trial
  unsigned wanted_;
  SocketReason reason_ = SocketReason::minimum;
  std::array<double, 3> recent_bytes_per_s_{};  ///< of the latest periods outside failed trials
  std::size_t periods_ = 0;                     ///< that have been entered there
  double full_link_bytes_per_s_ = 0;            ///< which the last trial could not beat, or 0
  bool is_warm_ = false;                        ///< new sockets are past TCP's slow start
  unsigned pause_ = 1;  ///< the fewest periods between a failed trial and the next
  unsigned trial_periods_ = 0;
  unsigned periods_since_failure_ = 0;
  unsigned limited_samples_ = 0;  ///< Each sample of another kind cancels one of them.
  Period period_;
  double last_record_s_ = 0;
};

}  // namespace gradwire::transport
