// Tests construct a WaitingRule and tell it about the link only through this driver.
//
// Times are in milliseconds. On the default link, 1000 bytes take 1 ms, so replacing 1500 bytes
// gains 1 ms. A reply is expected after 10 ms, and the credit starts at 20 ms.
#pragma once

#include "transport/policy/waiting_rule.h"

namespace gradwire::transport {

class RuleDriver {
 public:
  struct Link {
    double round_trip_ms = 9.8;
    double free_wait_ms = 0;
    double bytes_per_s = 1e6;  ///< With 0, the link stays unmeasured and counts as 2 GB/s.
  };
  struct Sample {
    std::size_t delivered_bytes = 0;  ///< These were acknowledged since the last sample.
    std::size_t unacknowledged_bytes = 0;
    std::size_t backlog_bytes = 0;
    std::size_t send_buffer_bytes = 0;
    double round_trip_ms = 0;
    double full_bytes_per_s = 0;  ///< With 0, the link is not full.
  };
  /// Replacing this many bytes gains 100 ms on the default link.
  static constexpr std::size_t kLargeBytes = 150'000;

  RuleDriver() : RuleDriver(Link{}) {}
  explicit RuleDriver(const Link& link)
      : link_(link.round_trip_ms / 1e3), rule_(link_), free_wait_ms_(link.free_wait_ms) {
    rule_.allow_free_waits(link.free_wait_ms / 1e3);
    if (link.bytes_per_s > 0) measure(link.bytes_per_s);
  }
  static RuleDriver unmeasured() { return RuleDriver({.bytes_per_s = 0}); }

  RuleDriver& continue_from(const RuleDriver& earlier) {
    const double round_trip_s = link_.round_trip_s();
    link_ = earlier.link_;
    link_.restart();
    link_.on_round_trip(round_trip_s);
    rule_.inherit_credit(earlier.rule_.credit_s());
    return *this;
  }
  RuleDriver& sample(const Sample& seen) {
    delivered_bytes_ += seen.delivered_bytes;
    link_.record({
        .time_s = now_.time_s,
        .written_bytes = delivered_bytes_ + seen.unacknowledged_bytes,
        .unacknowledged_bytes = seen.unacknowledged_bytes,
        .backlog_bytes = seen.backlog_bytes,
        .max_bytes_per_s = seen.full_bytes_per_s,
        .round_trip_s = seen.round_trip_ms / 1e3,
        .send_buffer_bytes = seen.send_buffer_bytes,
        .is_link_full = seen.full_bytes_per_s > 0,
    });
    rule_.on_sample(link_.latest());
    return *this;
  }
  RuleDriver& measure(double bytes_per_s) {
    for (int i = 0; i < 3; ++i)
      sample({.delivered_bytes = 4'000'000, .full_bytes_per_s = bytes_per_s});
    return *this;
  }
  RuleDriver& backlog(std::size_t bytes) {
    return sample({.unacknowledged_bytes = bytes, .backlog_bytes = bytes});
  }
  RuleDriver& buffer(std::size_t bytes) { return sample({.send_buffer_bytes = bytes}); }

  // These set the situation of all later events and questions.
  RuleDriver& pass(double ms) {
    now_.time_s += ms / 1e3;
    return *this;
  }
  RuleDriver& open(std::size_t bytes) {
    now_.open_bytes = bytes;
    return *this;
  }
  RuleDriver& awaited(std::size_t bytes) {
    now_.awaited_bytes = bytes;
    return *this;
  }
  RuleDriver& receiving(bool is_receiving = true) {
    now_.is_receiving = is_receiving;
    return *this;
  }

  RuleDriver& send(std::size_t bytes = 0) {
    rule_.on_send(now_, bytes);
    return *this;
  }
  RuleDriver& replace(std::size_t bytes, std::size_t payload_bytes = 0) {
    rule_.on_dependent_piece(now_, bytes, payload_bytes);
    return *this;
  }
  RuleDriver& write(std::size_t bytes) {
    rule_.on_write(now_.time_s, bytes);
    return *this;
  }
  /// The sender waits for `ms`, during which the node receives or does not.
  RuleDriver& wait(double ms, bool is_receiving) {
    pass(ms).receiving(is_receiving);
    rule_.on_waiting(now_);
    return receiving(false);
  }
  RuleDriver& reply() {
    rule_.on_reply(now_);
    return *this;
  }
  RuleDriver& silence() {
    rule_.on_silence(now_);
    return *this;
  }
  RuleDriver& waste(std::size_t bytes) {
    rule_.on_waste(bytes);
    return *this;
  }
  /// The history replaces `bytes`, and the reply comes after `ms`.
  RuleDriver& answered(std::size_t bytes, double ms) {
    return replace(bytes).write(0).pass(ms).reply();
  }
  /// The history replaces `bytes`, and the sender gives up after `ms`.
  RuleDriver& unanswered(std::size_t bytes, double ms) {
    return replace(bytes).write(0).pass(ms).awaited(bytes).silence().awaited(0);
  }
  /// A send is held up for 10 ms by a wait that neither gains nor loses time on the default link.
  RuleDriver& hold() { return answered(15'000, 10).send(); }

  double time_ms() const { return 1e3 * (now_.time_s - kStartSeconds); }
  bool has_run_out() const { return rule_.has_run_out(now_); }
  bool would_pay(std::size_t bytes) const { return rule_.would_pay({.open_bytes = bytes}); }
  Obstacle obstacle(std::size_t open_bytes = kLargeBytes) const {
    WaitingRule::Situation now = now_;
    now.open_bytes = open_bytes;
    return rule_.obstacle(now);
  }
  bool allows(std::size_t open_bytes = kLargeBytes) const {
    return obstacle(open_bytes) == Obstacle::none;
  }
  bool allows_trial() const { return allows(1); }
  /// Returns the time before which the sender waits and after which it gives up.
  double deadline_ms() const { return find_deadline_ms(now_); }
  /// Measures the credit by the patience that it buys, so the result is at least the free wait.
  double credit_ms() const {
    return find_deadline_ms({.awaited_bytes = 4'000'000'000}) - find_deadline_ms({}) +
           free_wait_ms_;
  }

 private:
  static constexpr double kStartSeconds = 1000;

  double find_deadline_ms(WaitingRule::Situation now) const {
    double early_s = 0;
    double late_s = 1e6;
    while (late_s - early_s > 1e-8) {
      now.time_s = (early_s + late_s) / 2;
      (rule_.has_run_out(now) ? late_s : early_s) = now.time_s;
    }
    return 1e3 * (late_s - kStartSeconds);
  }

  LinkEstimate link_;
  WaitingRule rule_;
  double free_wait_ms_;
  WaitingRule::Situation now_{.time_s = kStartSeconds};
  std::uint64_t delivered_bytes_ = 0;
};

}  // namespace gradwire::transport
