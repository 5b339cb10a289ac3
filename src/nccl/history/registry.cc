#include "nccl/history/registry.h"

#include <algorithm>

#include "transport/setup/handshake.h"

namespace gradwire::nccl::history {

Registry::Registry(SegmentPool& pool)
    : pool_(&pool), id_(load<std::uint32_t>(transport::random_secret().data()) | 1U) {}

std::shared_ptr<SentBlocks> Registry::create() {
  const Lock lock(mutex_);
  return connected_.emplace_back(std::make_shared<SentBlocks>(*pool_));
}

void Registry::park(std::uint32_t peer, std::shared_ptr<SentBlocks> blocks) {
  blocks->disconnect();
  const Lock lock(mutex_);
  std::erase(connected_, blocks);
  if (peer == 0) return;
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

bool Registry::has_parked(std::uint32_t peer) {
  const Lock lock(mutex_);
  return std::ranges::count(parked_, peer, &Parked::peer) > 0;
}

std::shared_ptr<SentBlocks> Registry::adopt(std::uint32_t peer, const Fingerprint& print,
                                            const std::shared_ptr<SentBlocks>& replaced) {
  const Lock lock(mutex_);
  const auto found = std::ranges::find_if(
      parked_, [&](const Parked& each) { return each.peer == peer && each.blocks->knows(print); });
  if (found == parked_.end() || !replaced->retire_if_unused()) return nullptr;
  std::shared_ptr<SentBlocks> blocks = std::move(found->blocks);
  parked_.erase(found);
  std::ranges::replace(connected_, replaced, blocks);
  return blocks;
}

std::shared_ptr<StoredBlocks> Registry::connect(std::uint64_t history) {
  const Lock lock(mutex_);
  const auto& blocks =
      stored_.try_emplace(history, std::make_shared<StoredBlocks>(*pool_)).first->second;
  blocks->connect();
  return blocks;
}

// Freeing much memory takes long, so it happens without the lock.
void Registry::check(const Pressure& pressure) {
  decltype(connected_) connected;
  decltype(parked_) parked;
  decltype(stored_) stored;
  {
    const Lock lock(mutex_);
    std::tie(connected, parked, stored) = std::tie(connected_, parked_, stored_);
  }
  for (const auto& blocks : connected) blocks->check(pressure, true);
  for (const auto& [history, blocks] : stored) {
    if (blocks->check(pressure)) continue;
    const Lock guard(mutex_);
    // A connection may have come meanwhile.
    if (!blocks->check({})) stored_.erase(history);
  }
  for (const Parked& each : parked) {
    if (each.blocks->check(pressure, false)) continue;
    const Lock guard(mutex_);
    std::erase_if(parked_, [&](const Parked& other) { return other.blocks == each.blocks; });
  }
}

}  // namespace gradwire::nccl::history
