#include "nccl/history/receiver_history.h"

#include <cmath>

#include "base/fail.h"
#include "nccl/history/block_copy.h"

namespace gradwire::nccl::history {

ReceiverHistory::~ReceiverHistory() {
  if (monitor_) monitor_->forget(this);
}

void ReceiverHistory::attach(transport::Socket control) {
  if (!monitor_ || !monitor_->watch(this, [this](double excess) { check(excess); })) return;
  const std::scoped_lock lock(mutex_);
  control_ = ControlSocket(std::move(control));
}

void ReceiverHistory::open_segment(std::uint32_t number) {
  free_released_segments();
  Segment& segment = segments_[number];
  if (control_.is_open()) segment.memory = monitor_->budget().allocate();
  segment.is_dropped = !segment.memory;
  control_.send(
      {.kind = segment.memory ? Notice::Kind::keep : Notice::Kind::drop, .segment = number});
}

void ReceiverHistory::store(Slot slot, ByteSpan block) {
  if (slot.page + pages_for(block.size()) > kSegmentPages)
    fail(ErrorKind::corrupt, "a block does not fit into slot {}:{}", slot.segment, slot.page);
  std::unique_lock lock(mutex_);
  if (!segments_.contains(slot.segment)) open_segment(slot.segment);
  Segment& segment = segments_[slot.segment];
  const Memory memory = segment.memory;
  if (!memory) return;
  segment.sizes[slot.page] = static_cast<std::uint16_t>(block.size());
  lock.unlock();
  copy_block(block, memory.get() + slot.page * kPageBytes);
}

Memory ReceiverHistory::find(Slot slot, std::size_t bytes) {
  const std::scoped_lock lock(mutex_);
  const auto found = segments_.find(slot.segment);
  if (found == segments_.end() || slot.page >= kSegmentPages ||
      found->second.sizes[slot.page] != bytes) {
    fail(ErrorKind::corrupt, "it refers to the unknown slot {}:{} of the history", slot.segment,
         slot.page);
  }
  const Memory& memory = found->second.memory;
  return {memory, memory.get() + slot.page * kPageBytes};
}

void ReceiverHistory::free_released_segments() {
  while (const std::optional<Notice> notice = control_.receive())
    if (notice->kind == Notice::Kind::release) releases_.push_back(*notice);
  std::erase_if(releases_, [&](const Notice& release) {
    const bool is_unused = release.messages <= complete_messages_;
    if (is_unused) segments_.erase(release.segment);
    return is_unused;
  });
}

void ReceiverHistory::check(double excess_share) {
  const std::scoped_lock lock(mutex_);
  // The newest segments go first. Those that were dropped at the last check are among them, so a
  // sender that is slow to answer does not lose more.
  auto excess =
      static_cast<std::size_t>(std::ceil(excess_share * static_cast<double>(segments_.size())));
  for (auto each = segments_.rbegin(); excess > 0 && each != segments_.rend(); ++each, --excess) {
    if (!std::exchange(each->second.is_dropped, true))
      control_.send({.kind = Notice::Kind::drop, .segment = each->first});
  }
  free_released_segments();
}

}  // namespace gradwire::nccl::history
