#include "nccl/history/stored_blocks.h"

#include "nccl/history/block_copy.h"

namespace gradwire::nccl::history {

void StoredBlocks::store(Slot slot, ByteSpan block) {
  const Memory memory = open(slot.segment);
  if (!memory) return;
  copy_block(block, address_of(memory, slot));
  record_write(memory);
}

Memory StoredBlocks::find(std::uint32_t segment) {
  const Lock lock(mutex_);
  idle_time_ = {};
  const auto found = segments_.find(segment);
  return found == segments_.end() ? nullptr : found->second;
}

Memory StoredBlocks::open(std::uint32_t segment) {
  const Lock lock(mutex_);
  idle_time_ = {};
  if (const auto found = segments_.find(segment); found != segments_.end()) return found->second;
  if (!lost_.contains(segment)) {
    if (const Memory memory = pool_->allocate()) return segments_[segment] = memory;
    pool_->budget().add_demand(0, true);
  }
  return remove(segment, true);
}

Memory StoredBlocks::remove(std::uint32_t segment, bool is_memory_short) {
  // An earlier report may have gone missing with its control socket.
  unreported_.insert(*lost_.try_emplace(segment, is_memory_short).first);
  auto node = segments_.extract(segment);
  return node ? std::move(node.mapped()) : nullptr;
}

void StoredBlocks::lose(std::uint32_t segment) {
  const Lock lock(mutex_);
  if (remove(segment, false)) statistics().given_back += kSegmentBytes;
}

std::vector<transport::LostSegment> StoredBlocks::take_losses() {
  const Lock lock(mutex_);
  std::vector<transport::LostSegment> losses;
  for (const auto& [segment, is_memory_short] : std::exchange(unreported_, {}))
    losses.push_back({.segment = segment, .is_memory_short = is_memory_short});
  return losses;
}

void StoredBlocks::release(std::uint32_t segment) {
  const Lock lock(mutex_);
  segments_.erase(segment);
  lost_.erase(segment);
}

void StoredBlocks::set_demand(std::uint32_t segments) {
  constexpr std::uint32_t kMaxSegments = 1U << 21U;
  const auto demand = static_cast<std::int64_t>(std::min(segments, kMaxSegments) * kSegmentBytes);
  const Lock lock(mutex_);
  pool_->budget().add_demand(demand - std::exchange(demand_bytes_, demand), false);
}

void StoredBlocks::set_lifetime(std::chrono::seconds lifetime) {
  const Lock lock(mutex_);
  senders_lifetime_ = lifetime;
}

bool StoredBlocks::check(const Pressure& pressure) {
  std::vector<Memory> freed;  // They are freed after the lock is released.
  const Lock lock(mutex_);
  for (const std::uint32_t segment : pool_->find_reclaimed(segments_, search_position_))
    freed.push_back(remove(segment, false));
  for (std::size_t left = excess_of(segments_.size(), pressure); left > 0; --left)
    freed.push_back(remove(segments_.rbegin()->first, true));
  statistics().given_back += freed.size() * kSegmentBytes;

  // With the margin, the sender stops referring to the segments before they are gone.
  const std::chrono::seconds lifetime =
      std::max(pool_->budget().settings().lifetime, senders_lifetime_);
  idle_time_ += pressure.elapsed;
  const bool has_expired = idle_time_ > lifetime + lifetime / 16;
  const bool yields =
      connections_ == 0 && pressure.is_memory_wanted && idle_time_ > lifetime / kYieldDivisor;
  while ((has_expired || yields) && !segments_.empty())
    freed.push_back(remove(segments_.begin()->first, false));
  return connections_ > 0 || !has_expired;
}

}  // namespace gradwire::nccl::history
