#include "nccl/history/registry.h"

#include <algorithm>

#include "transport/handshake.h"

namespace gradwire::nccl::history {

Registry::Registry(SegmentPool& pool)
    : pool_(&pool), id_(load<std::uint64_t>(transport::random_secret().data())) {}

void Registry::park(std::uint64_t peer, std::shared_ptr<SentBlocks> blocks) {
  blocks->disconnect();
  const std::scoped_lock lock(mutex_);
  parked_.push_front({.peer = peer, .blocks = std::move(blocks)});
  // Connections that carried only gradients leave histories too, which no budget counts.
  constexpr std::size_t kMaxParked = 128;
  constexpr std::size_t kMaxUnusedBytes = std::size_t{24} << 20U;
  std::size_t unused_bytes = 0;
  for (auto each = parked_.begin(); each != parked_.end();) {
    const std::size_t bytes = each->blocks->unused_bytes();
    unused_bytes += bytes;
    each = bytes > 0 && unused_bytes > kMaxUnusedBytes ? parked_.erase(each) : each + 1;
  }
  if (parked_.size() > kMaxParked) parked_.pop_back();
}

bool Registry::has_parked(std::optional<std::uint64_t> peer) {
  const std::scoped_lock lock(mutex_);
  return peer ? std::ranges::count(parked_, *peer, &Parked::peer) > 0 : !parked_.empty();
}

std::shared_ptr<SentBlocks> Registry::adopt(std::uint64_t peer, const Fingerprint& print,
                                            SentBlocks& replaced) {
  const std::scoped_lock lock(mutex_);
  const auto found = std::ranges::find_if(
      parked_, [&](const Parked& each) { return each.peer == peer && each.blocks->knows(print); });
  if (found == parked_.end() || !replaced.stop_if_unused()) return nullptr;
  std::shared_ptr<SentBlocks> blocks = std::move(found->blocks);
  parked_.erase(found);
  return blocks;
}

std::shared_ptr<StoredBlocks> Registry::connect(std::uint64_t history,
                                                const ControlSocket& control) {
  const std::scoped_lock lock(mutex_);
  const auto& blocks =
      stored_.try_emplace(history, std::make_shared<StoredBlocks>(*pool_)).first->second;
  blocks->connect(control);
  return blocks;
}

// Freeing much memory takes long, so it happens without the lock.
void Registry::check(const Pressure& pressure) {
  std::unique_lock lock(mutex_);
  const auto parked = parked_;
  const auto stored = stored_;
  lock.unlock();
  for (const auto& [history, blocks] : stored) {
    if (blocks->check(pressure)) continue;
    const std::scoped_lock guard(mutex_);
    // A connection may have come meanwhile.
    if (!blocks->check({})) stored_.erase(history);
  }
  for (const Parked& each : parked) {
    if (each.blocks->check(pressure)) continue;
    const std::scoped_lock guard(mutex_);
    std::erase_if(parked_, [&](const Parked& other) { return other.blocks == each.blocks; });
  }
}

}  // namespace gradwire::nccl::history
