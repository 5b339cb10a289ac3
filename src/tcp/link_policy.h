// Applies the transport's CodingRule to the pieces of exact exchanges.
#pragma once

#include <mutex>

#include "gradwire/multiplexer.h"
#include "transport/coding_rule.h"

namespace gradwire {

class LinkPolicy final : public CodingPolicy {
 public:
  LinkPolicy(double link_bytes_per_s, int threads)
      : link_bytes_per_s_(link_bytes_per_s), threads_(static_cast<unsigned>(threads)) {}

  /// Sets how many bytes wait for the link. If the link slows down, they grow and coding resumes.
  void set_backlog(std::size_t bytes) {
    const std::scoped_lock lock(mutex_);
    backlog_ = bytes;
  }

  bool should_code(std::size_t bytes) override {
    const std::scoped_lock lock(mutex_);
    return rule_.pays_at_rate(link_bytes_per_s_, bytes, backlog_, threads_);
  }

  void record(std::size_t bytes, std::size_t coded_bytes, double seconds) override {
    const std::scoped_lock lock(mutex_);
    rule_.record_coding(bytes, coded_bytes, seconds);
  }

 private:
  std::mutex mutex_;
  transport::CodingRule rule_;
  std::size_t backlog_ = 0;
  double link_bytes_per_s_;
  unsigned threads_;
};

}  // namespace gradwire
