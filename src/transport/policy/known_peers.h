// What senders have learned about the link to each peer. A rebuilt communicator starts from that,
// because the history that it continues leaves it nothing to measure.
#pragma once

#include <map>
#include <optional>

#include "base/threads/mutex.h"
#include "transport/link/link_estimate.h"

namespace gradwire::transport {

/// Thread-safe. A peer is named by its Decoder::history_owner().
class KnownPeers {
 public:
  struct Peer {
    LinkEstimate link;
    double credit_s = 0;  ///< of the WaitingRule
  };

  void remember(std::uint32_t name, Peer peer) {
    if (!peer.link.is_measured()) return;
    peer.link.restart();
    const Lock lock(mutex_);
    if (peers_.size() == kMaxPeers && !peers_.contains(name)) peers_.erase(peers_.begin());
    peers_.insert_or_assign(name, peer);
  }

  std::optional<Peer> recall(std::uint32_t name) {
    const Lock lock(mutex_);
    const auto found = peers_.find(name);
    return found == peers_.end() ? std::nullopt : std::optional(found->second);
  }

 private:
  static constexpr std::size_t kMaxPeers = 1024;

  Mutex mutex_;
  std::map<std::uint32_t, Peer> peers_ GRADWIRE_GUARDED_BY(mutex_);
};

}  // namespace gradwire::transport
