#include "nccl/history/block_index.h"

#include <algorithm>

namespace gradwire::nccl::history {
namespace {

/// The hash, the position and three keys for similarity.
constexpr std::size_t kKeysPerBlock = 5;
/// The entries and keys for one tick of the horizon, including those that await a rebuild.
constexpr std::int64_t kBytesPerTick = 448;
constexpr std::uint64_t kMinCycle = 256;
constexpr std::uint64_t kCyclesPerPeriod = 8;

std::uint64_t mixed(std::uint64_t key) {
  key = (key ^ key >> 29U) * 0x9E3779B97F4A7C15;
  return (key ^ key >> 32U) * 0xD6E8FEB86659FD93;
}

std::uint32_t tag_of(std::uint64_t key) { return static_cast<std::uint32_t>(mixed(key)) | 1U; }

/// One block in 64 stays for two horizons, one in 128 for four, and so on up to 4,096.
std::uint64_t horizons_to_stay(const Block& block) {
  const int zeros = std::clamp(std::countr_zero(block.print.hash), 5, 17);
  return std::uint64_t{1} << static_cast<unsigned>(zeros - 5);
}

bool is_in_use(const Block& block) { return block.stored || block.is_busy; }

}  // namespace

std::size_t BlockIndex::home_of(std::uint64_t key) const {
  return (mixed(key) >> 32U) * keys_.size() >> 32U;
}

BlockIndex::Key& BlockIndex::place_of(std::uint64_t key) {
  const std::uint32_t tag = tag_of(key);
  std::size_t at = home_of(key);
  while (keys_[at].tag != 0 && keys_[at].tag != tag)
    if (++at == keys_.size()) at = 0;
  return keys_[at];
}

Block* BlockIndex::find(std::uint64_t key) {
  const Key& place = place_of(key);
  return place.tag == 0 ? nullptr : &blocks_[place.block];
}

// The messages push the table out of the caches. This lets the misses of one block overlap.
void BlockIndex::prefetch(const Fingerprint& print, std::uint64_t position) const {
  for (const std::uint64_t key : {print.hash, position}) __builtin_prefetch(&keys_[home_of(key)]);
  for (const std::uint64_t key : print.similarity_keys) __builtin_prefetch(&keys_[home_of(key)]);
}

void BlockIndex::insert(std::uint64_t key, const Block& block) {
  Key& place = place_of(key);
  if (place.tag == 0) ++key_count_;
  place = {.tag = tag_of(key), .block = block.number};
}

void BlockIndex::update(Block& block, const Fingerprint& print) {
  block.print = print;
  insert(print.hash, block);
  for (const std::uint64_t key : print.similarity_keys) insert(key, block);
}

Block& BlockIndex::add(const Fingerprint& print) {
  if (unused_.empty()) {
    unused_.push_back(static_cast<std::uint32_t>(blocks_.size()));
    blocks_.emplace_back();
  }
  Block& block = blocks_[unused_.back()];
  block.number = unused_.back();
  unused_.pop_back();
  block.sightings = 1;
  update(block, print);
  return block;
}

Block* BlockIndex::find_similar(const Fingerprint& print, const Moment& now) {
  const auto [signs, upper_bytes, values] = print.similarity_keys;
  Block* best = nullptr;
  unsigned best_distance = UINT32_MAX;
  // Neighbors recur together, so the first guess lies as far back as the previous match did.
  for (const std::uint64_t key :
       std::array<std::uint64_t, 4>{now.position - last_gap_bytes_, signs, upper_bytes, values}) {
    Block* const block = find(key);
    if (block == nullptr || block == best || block->seen.message >= now.message) continue;
    const unsigned found = distance(print, block->print).value_or(UINT32_MAX);
    if (found >= best_distance) continue;
    best = block;
    best_distance = found;
  }
  return best;
}

Block& BlockIndex::observe(const Fingerprint& print, const Moment& now) {
  ++tick_;
  if (4 * key_count_ >= 3 * keys_.size()) rebuild();
  __builtin_prefetch(&keys_[home_of(now.position - last_gap_bytes_)]);
  prefetch(print, now.position);
  Block* block = find(print.hash);
  if (block != nullptr && (block->print.hash != print.hash || block->print.bytes != print.bytes)) {
    // This content has returned after a similar one took its entry, as happens with a model and
    // its frozen reference. Each gets an entry of its own.
    block = &add(print);
    ++block->sightings;
  } else {
    if (block == nullptr) block = find_similar(print, now);
    if (block == nullptr) {
      block = &add(print);
    } else if (block->seen.message < now.message) {
      record_repeat(*block, now);
      if (block->sightings < 3) ++block->sightings;
      block->has_changed |= block->print.hash != print.hash;
    }
  }
  block->seen = now;
  block->seen_tick = tick_;
  insert(now.position, *block);
  return *block;
}

void BlockIndex::record_repeat(const Block& block, const Moment& now) {
  last_gap_bytes_ = now.position - block.seen.position;
  longest_pause_ = std::max(longest_pause_, now.time - block.seen.time);
  if (tick_ - period_start_ > kCyclesPerPeriod * cycle()) {
    longest_gaps_ = {0, longest_gaps_[0]};
    period_start_ = tick_;
  }
  const std::uint64_t before = cycle();
  longest_gaps_[0] = std::max(longest_gaps_[0], tick_ - block.seen_tick);
  if (cycle() > before && is_short()) adjust_horizon();
}

std::uint64_t BlockIndex::cycle() const noexcept {
  return std::max({longest_gaps_[0], longest_gaps_[1], kMinCycle});
}

void BlockIndex::adjust_horizon() {
  const std::uint64_t wanted = std::max(kMinHorizon, cycle() * 3 / 2);
  const std::int64_t bytes = static_cast<std::int64_t>(wanted - kMinHorizon) * kBytesPerTick;
  if (bytes > reserved_bytes_ && !budget_->reserve(bytes - reserved_bytes_)) return;
  reserved_bytes_ = std::max(reserved_bytes_, bytes);
  horizon_ = wanted;
}

void BlockIndex::rebuild() {
  adjust_horizon();
  for (Block& block : blocks_) {
    if (block.sightings == 0 || is_in_use(block)) continue;
    if (tick_ - block.seen_tick <= horizon_ * horizons_to_stay(block)) continue;
    unused_.push_back(block.number);
    block = {};
  }
  keys_ = std::vector<Key>(3 * kKeysPerBlock * (blocks_.size() - unused_.size() + 64));
  key_count_ = 0;
  for (Block& block : blocks_) {
    if (block.sightings == 0) continue;
    prefetch(block.print, block.seen.position);
    update(block, block.print);
    insert(block.seen.position, block);
  }
}

void BlockIndex::shrink() {
  if (reserved_bytes_ == 0 || std::ranges::any_of(blocks_, is_in_use)) return;
  blocks_.clear();
  unused_ = std::vector<std::uint32_t>();
  keys_ = std::vector<Key>();
  horizon_ = kMinHorizon;
  budget_->reserve(-std::exchange(reserved_bytes_, 0));
}

std::int64_t BlockIndex::demand_bytes() const {
  // Without the entries of a whole cycle, all of it has to be taken for weights that change.
  if (is_short()) return static_cast<std::int64_t>(2 * cycle() * kBlockBytes);
  std::size_t pages = 0;
  for (const Block& block : blocks_) {
    if (block.sightings > 1 && tick_ - block.seen_tick <= 2 * cycle())
      pages += pages_for(block.print.bytes) * (block.has_changed ? 2 : 1);
  }
  // Each end has a segment that is only partly filled.
  if (pages > 0) pages += 2 * kSegmentPages;
  return static_cast<std::int64_t>(pages * kPageBytes) + reserved_bytes_;
}

}  // namespace gradwire::nccl::history
