// Applies the transport's CodingRule to the pieces of exact exchanges.
#pragma once

#include <mutex>

#include "gradwire/multiplexer.h"
#include "transport/link/wait_meter.h"
#include "transport/policy/coding_rule.h"

namespace gradwire {

class LinkPolicy final : public CodingPolicy {
 public:
  /// The link's rate serves until the meter has seen enough traffic.
  LinkPolicy(double link_bytes_per_s, int threads)
      : link_bytes_per_s_(link_bytes_per_s), threads_(threads) {}

  /// The senders to other nodes report to it.
  const std::shared_ptr<transport::WaitMeter>& meter() const noexcept { return meter_; }

  bool should_code(std::size_t /*bytes*/) override {
    const double wait = meter_->is_settled() ? meter_->seconds_per_byte() : 1 / link_bytes_per_s_;
    const std::scoped_lock lock(mutex_);
    return rule_.decide(wait, threads_).codes;
  }

  void record(std::size_t bytes, std::size_t coded_bytes, double seconds) override {
    const std::scoped_lock lock(mutex_);
    rule_.record_coding(bytes, coded_bytes, seconds);
  }

 private:
  std::shared_ptr<transport::WaitMeter> meter_ = std::make_shared<transport::WaitMeter>();
  std::mutex mutex_;
  transport::CodingRule rule_;
  double link_bytes_per_s_;
  double threads_;
};

}  // namespace gradwire
