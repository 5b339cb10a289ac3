#include "nccl/history/stored_blocks.h"

#include "nccl/history/statistics.h"

namespace gradwire::nccl::history {

Memory StoredBlocks::find(std::uint32_t segment) {
  const std::scoped_lock lock(mutex_);
  idle_time_ = {};
  const auto found = segments_.find(segment);
  return found == segments_.end() ? nullptr : found->second;
}

Memory StoredBlocks::open(std::uint32_t segment) {
  const std::scoped_lock lock(mutex_);
  if (const auto found = segments_.find(segment); found != segments_.end()) return found->second;
  if (dropped_.contains(segment)) return nullptr;
  Memory memory = pool_->allocate();
  if (memory) {
    segments_[segment] = memory;
    outbox_.push_back({.kind = Notice::Kind::keep, .number = segment});
  } else {
    remove(segment, Notice::Kind::drop);
    pool_->budget().add_demand(0, true);
  }
  return memory;
}

Memory StoredBlocks::remove(std::uint32_t segment, Notice::Kind kind) {
  if (dropped_.insert(segment).second) outbox_.push_back({.kind = kind, .number = segment});
  auto node = segments_.extract(segment);
  return node ? std::move(node.mapped()) : nullptr;
}

void StoredBlocks::lose(std::uint32_t segment) {
  const std::scoped_lock lock(mutex_);
  if (remove(segment, Notice::Kind::lost)) statistics().given_back += kSegmentBytes;
}

void StoredBlocks::release(std::uint32_t segment) {
  const std::scoped_lock lock(mutex_);
  segments_.erase(segment);
  dropped_.erase(segment);
}

void StoredBlocks::on_forecast(const Notice& forecast) {
  constexpr std::uint64_t kMaxDemandBytes = std::uint64_t{1} << 42U;
  const std::scoped_lock lock(mutex_);
  senders_lifetime_ = std::chrono::seconds(forecast.number);
  const auto demand = static_cast<std::int64_t>(std::min(forecast.value, kMaxDemandBytes));
  pool_->budget().add_demand(demand - std::exchange(demand_bytes_, demand), false);
}

void StoredBlocks::connect(const ControlSocket& control) {
  const std::scoped_lock lock(mutex_);
  control_ = &control;
  outbox_.clear();
  for (const std::uint32_t number : dropped_)
    outbox_.push_back({.kind = Notice::Kind::lost, .number = number});
  for (const auto& [number, memory] : segments_)
    outbox_.push_back({.kind = Notice::Kind::keep, .number = number});
}

void StoredBlocks::disconnect(const ControlSocket& control) {
  const std::scoped_lock lock(mutex_);
  if (control_ == &control) control_ = nullptr;
}

void StoredBlocks::send_notices(ControlSocket& control) {
  const std::scoped_lock lock(mutex_);
  if (control_ != &control) return;
  for (const Notice& notice : std::exchange(outbox_, {})) control.send(notice);
}

bool StoredBlocks::check(const Pressure& pressure) {
  std::vector<Memory> freed;  // They are freed after the lock is released.
  const std::scoped_lock lock(mutex_);
  for (const std::uint32_t segment : find_reclaimed(segments_, search_position_))
    freed.push_back(remove(segment, Notice::Kind::lost));
  for (std::size_t left = excess_of(segments_.size(), pressure); left > 0; --left)
    freed.push_back(remove(segments_.rbegin()->first, Notice::Kind::drop));
  statistics().given_back += freed.size() * kSegmentBytes;

  // The margin lets a sender that is still there release the segments first.
  const std::chrono::seconds lifetime =
      std::max(pool_->budget().settings().lifetime, senders_lifetime_);
  idle_time_ += pressure.elapsed;
  const bool has_expired = idle_time_ > lifetime + lifetime / 16;
  const bool yields =
      control_ == nullptr && pressure.is_memory_wanted && idle_time_ > lifetime / kYieldDivisor;
  while ((has_expired || yields) && !segments_.empty())
    freed.push_back(remove(segments_.begin()->first, Notice::Kind::lost));
  return control_ != nullptr || !has_expired;
}

}  // namespace gradwire::nccl::history
