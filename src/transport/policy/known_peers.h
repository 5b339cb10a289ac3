// What senders have learned about the link to each peer. A rebuilt communicator starts from that,
// because the history that it continues leaves it nothing to measure.
#pragma once

#include <map>

#include "base/threads/mutex.h"
#include "transport/policy/waiting_rule.h"

namespace gradwire::transport {

/// Thread-safe. A peer is named by its Decoder::history_owner().
class KnownPeers {
 public:
  void remember(std::uint32_t peer, const WaitingRule& rule) {
    if (!rule.knows_the_link()) return;
    const Lock lock(mutex_);
    if (rules_.size() == kMaxPeers && !rules_.contains(peer)) rules_.erase(rules_.begin());
    rules_.insert_or_assign(peer, rule);
  }

  void recall(std::uint32_t peer, WaitingRule& rule) {
    const Lock lock(mutex_);
    if (const auto found = rules_.find(peer); found != rules_.end())
      rule.continue_from(found->second);
  }

 private:
  static constexpr std::size_t kMaxPeers = 1024;

  Mutex mutex_;
  std::map<std::uint32_t, WaitingRule> rules_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::transport
