#include "nccl/history/sender_history.h"

#include <algorithm>

#include "base/hash.h"
#include "delta/block_delta.h"
#include "nccl/content.h"
#include "nccl/history/block_copy.h"
#include "transport/handshake.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::uint64_t kStaleCycles = 4;
constexpr std::uint64_t kToleratedWastedBlocks = 128;

/// Level 0 takes about as long as a delta, and leaves 2/3 of bf16 and at least 5/6 of most else.
bool is_delta_smaller(std::size_t delta_bytes, ByteSpan block) {
  return 3 * delta_bytes < 2 * block.size() ||
         (6 * delta_bytes < 5 * block.size() && guess_dtype(block) != DType::bf16);
}

}  // namespace

SenderHistory::SenderHistory(std::shared_ptr<Monitor> monitor)
    : monitor_(std::move(monitor)),
      seed_(load<std::uint64_t>(transport::random_secret().data())),
      index_(monitor_->budget()) {}

SenderHistory::~SenderHistory() {
  monitor_->forget(this);
  report_demand();
  monitor_->budget().add_demand(-demand_bytes_, false);
}

void SenderHistory::attach(transport::Socket control) {
  if (!monitor_->watch(this, [this](double excess) { check(excess); })) return;
  const Lock lock(mutex_);
  control_ = ControlSocket(std::move(control));
}

// --- one block -----------------------------------------------------------------------------------

SenderHistory::Choice SenderHistory::choose(ByteSpan block, std::uint64_t hash, const Moment& now,
                                            std::uint8_t* out) {
  if (block.size() < kMinBlockBytes) return {};
  const Fingerprint print = fingerprint_of(block, hash);
  Lock lock(mutex_);
  if (index_.tick() >= next_sweep_tick_) release_stale_segments();
  Block& entry = index_.observe(print, now);
  if (!is_usable(entry)) return {};
  const bool is_equal = entry.print.hash == hash;
  if (entry.stored) {
    // The receiver can only wait for earlier messages.
    if ((is_equal ? entry.stored->last_write : entry.stored->last_use) >= now.message) return {};
    if (is_equal) return refer(entry, block, now, lock);
  }
  if (!is_equal) index_.update(entry, print);
  return write(entry, block, now, out, lock);
}

bool SenderHistory::is_usable(const Block& entry) {
  const auto is_pending = [&] {
    return entry.stored && !segments_.at(entry.stored->slot.segment).is_kept;
  };
  if (entry.is_busy) return false;
  if (!is_pending()) return true;
  read_notices();
  return !is_pending();
}

SenderHistory::Choice SenderHistory::refer(Block& entry, ByteSpan block, const Moment& now,
                                           Lock& lock) {
  StoredBlock& stored = *entry.stored;
  stored.last_use = std::max(stored.last_use, now.message);
  segments_.at(stored.slot.segment).last_used = now.time;
  record_gain(stored);
  const Choice reference{
      .form = Choice::Form::reference,
      .slot = stored.slot,
      .needed_messages = stored.last_write + 1,
  };
  const std::uint64_t second_hash = stored.second_hash;
  lock.unlock();
  // The receiver verifies the first hash, so it could not notice a collision of that one.
  return hash64(block, seed_) == second_hash ? reference : Choice{};
}

SenderHistory::Choice SenderHistory::write(Block& entry, ByteSpan block, const Moment& now,
                                           std::uint8_t* out, Lock& lock) {
  Choice choice;
  const bool has_copy = entry.stored && entry.stored->copy;
  if (entry.stored) {
    choice.needed_messages = entry.stored->last_use + 1;
    if (!has_copy) entry.stored->copy = allocate_copy(block.size());
  } else if (!assign_slot(entry)) {
    return choice;
  }
  choice.slot = entry.stored->slot;
  entry.stored->last_write = entry.stored->last_use = now.message;
  segments_.at(choice.slot.segment).last_used = now.time;
  const Memory copy = entry.stored->copy;

  entry.is_busy = true;
  lock.unlock();
  const std::uint64_t second_hash = hash64(block, seed_);
  if (has_copy) {
    choice.delta_bytes = delta::encode_block(block, copy.get(), out);
    if (is_delta_smaller(choice.delta_bytes, block)) choice.form = Choice::Form::delta;
  } else if (copy) {
    copy_block(block, copy.get());
  }
  lock.lock();
  entry.is_busy = false;

  if (!entry.stored) return choice;  // It was released meanwhile, with effect after this message.
  entry.stored->second_hash = second_hash;
  if (choice.form == Choice::Form::delta) record_gain(*entry.stored);
  return choice;
}

void SenderHistory::record_gain(StoredBlock& stored) {
  stored.last_gain = index_.tick();
  if (!std::exchange(stored.has_gained, true)) ++useful_blocks_;
}

// --- taking memory -------------------------------------------------------------------------------

bool SenderHistory::assign_slot(Block& entry) {
  const bool is_wasteful = wasted_blocks_ > kToleratedWastedBlocks + useful_blocks_ / 8;
  if (entry.sightings < (is_wasteful ? 3 : 2)) return false;
  const std::size_t pages = pages_for(entry.print.bytes);
  const auto last = segments_.find(last_segment_);
  const bool is_full = last == segments_.end() || last->second.pages + pages > kSegmentPages;
  if (is_full && (index_.tick() < next_segment_tick_ || last_segment_ == UINT32_MAX)) return false;
  Memory copy =
      entry.has_changed && control_.is_open() ? allocate_copy(entry.print.bytes) : nullptr;
  if (entry.has_changed && !copy) return false;
  if (is_full) read_notices();
  if (!control_.is_open()) return false;

  Segment& segment = is_full ? segments_[++last_segment_] : last->second;
  entry.stored = std::make_unique<StoredBlock>(StoredBlock{
      .slot = {.segment = last_segment_, .page = static_cast<std::uint16_t>(segment.pages)},
      .copy = std::move(copy),
      .last_gain = index_.tick(),
  });
  segment.pages += pages;
  segment.blocks.push_back(&entry);
  return true;
}

Memory SenderHistory::allocate_copy(std::size_t bytes) {
  Memory memory = copies_.lock();
  if (!memory || copied_pages_ + pages_for(bytes) > kSegmentPages) {
    if (index_.tick() < next_copy_tick_) return nullptr;
    memory = monitor_->budget().allocate();
    if (!memory) {
      record_shortage(next_copy_tick_);
      return nullptr;
    }
    copies_ = memory;
    copied_pages_ = 0;
  }
  const std::size_t page = std::exchange(copied_pages_, copied_pages_ + pages_for(bytes));
  return {memory, memory.get() + page * kPageBytes};
}

void SenderHistory::record_shortage(std::uint64_t& retry_tick) {
  retry_tick = index_.tick() + index_.cycle() / 2;
  short_until_tick_ = index_.tick() + 2 * index_.cycle();
}

// --- giving it back ------------------------------------------------------------------------------

void SenderHistory::read_notices() {
  while (const std::optional<Notice> notice = control_.receive()) {
    const auto segment = segments_.find(notice->segment);
    if (segment == segments_.end()) continue;
    if (notice->kind == Notice::Kind::keep) {
      segment->second.is_kept = true;
    } else {
      release(segment);
      record_shortage(next_segment_tick_);
    }
  }
  while (!control_.is_open() && !segments_.empty()) release(segments_.begin());
}

SenderHistory::Segments::iterator SenderHistory::release(Segments::iterator segment) {
  std::uint64_t last_use = 0;
  for (Block* const entry : segment->second.blocks) {
    last_use = std::max(last_use, entry->stored->last_use);
    entry->stored.reset();
  }
  const Notice notice{
      .kind = Notice::Kind::release,
      .segment = segment->first,
      .messages = last_use + 1,
  };
  const auto next = segments_.erase(segment);
  control_.send(notice);
  return next;
}

// While there is enough memory, a block that has gained once may wait for its phase of the job.
void SenderHistory::release_stale_segments() {
  const bool is_short = index_.tick() < short_until_tick_;
  for (auto segment = segments_.begin(); segment != segments_.end();) {
    std::size_t stale = 0;
    std::size_t wasted = 0;
    for (const Block* const entry : segment->second.blocks) {
      if (index_.tick() - entry->stored->last_gain <= kStaleCycles * index_.cycle()) continue;
      ++stale;
      if (!entry->stored->has_gained) ++wasted;
    }
    if (2 * (is_short ? stale : wasted) <= segment->second.blocks.size()) {
      ++segment;
      continue;
    }
    wasted_blocks_ += wasted;
    next_segment_tick_ = next_copy_tick_ = 0;
    segment = release(segment);
  }
  if (last_segment_ > 0 || is_short || index_.is_short()) report_demand();
  // The pause grows with the history, so that a sweep costs a fixed time per block that is sent.
  next_sweep_tick_ =
      index_.tick() + std::max<std::uint64_t>(index_.cycle() / 2, 16 * segments_.size());
}

void SenderHistory::report_demand() {
  const std::int64_t before = std::exchange(demand_bytes_, index_.demand_bytes());
  monitor_->budget().add_demand(demand_bytes_ - before,
                                index_.tick() < short_until_tick_ || index_.is_short());
}

void SenderHistory::check(double excess_share) {
  const Lock lock(mutex_);
  read_notices();
  const transport::Clock::duration lifetime = monitor_->budget().settings().lifetime;
  const auto expired = transport::Clock::now() - std::max(lifetime, 4 * index_.longest_pause());
  for (auto each = segments_.begin(); each != segments_.end();)
    each = each->second.last_used < expired ? release(each) : std::next(each);
  if (excess_share == 0) return;

  // Blocks without a copy take only their entries here, so they stay unless everything has to go.
  const auto has_copy = [](const Block* entry) { return entry->stored->copy != nullptr; };
  std::vector<std::uint32_t> costly;
  for (const auto& [number, segment] : segments_)
    if (excess_share == 1 || std::ranges::any_of(segment.blocks, has_copy))
      costly.push_back(number);
  const auto staying =
      static_cast<std::size_t>((1 - excess_share) * static_cast<double>(costly.size()));
  for (std::size_t i = staying; i < costly.size(); ++i) release(segments_.find(costly[i]));
  if (segments_.empty()) index_.shrink();
}

}  // namespace gradwire::nccl::history
