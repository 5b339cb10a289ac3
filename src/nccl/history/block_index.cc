#include "nccl/history/block_index.h"

#include <algorithm>

#include "base/simd/fetch.h"

namespace gradwire::nccl::history {
namespace {

constexpr unsigned kMaxSiblings = 8;
/// This exceeds every value of distance().
constexpr unsigned kRoughDistance = 1024;

bool is_same_block(const Fingerprint& a, const Fingerprint& b) {
  return a.hash == b.hash && a.bytes == b.bytes;
}

}  // namespace

BlockIndex::Match BlockIndex::find(const Fingerprint& print, std::uint32_t previous,
                                   std::uint64_t message) {
  if (size_ == 0) return {};
  std::array<std::uint32_t, 6> numbers{kNoEntry, kNoEntry};
  if (previous < end_) {
    numbers[0] = (*this)[previous].next;
  } else if (last_piece_ < end_) {
    std::ranges::copy((*this)[last_piece_].next_pieces, numbers.begin());
  }
  if (numbers[0] < end_ && is_same_block((*this)[numbers[0]].print, print))
    return {.block = &(*this)[numbers[0]]};

  const auto keys = keys_of(print);
  for (const std::uint64_t key : keys) keys_.prefetch(key);
  for (std::size_t i = 0; i < keys.size(); ++i) numbers[2 + i] = keys_.find(keys[i]);
  Block* best = nullptr;
  unsigned least = UINT32_MAX;
  for (std::size_t i = 0; i < numbers.size(); ++i) {
    if (numbers[i] >= end_) continue;
    Block& block = (*this)[numbers[i]];
    if (is_same_block(block.print, print)) return {.block = &block};
    if (&block == best || block.last_use >= message) continue;
    std::optional<unsigned> found = distance(print, block.print);
    // Among millions of blocks some share their signs by chance. Those must not overwrite a block
    // that is known to be frozen.
    const bool may_jump = i < 2 || block.has_changed || !block.has_gained;
    if (!found && may_jump && is_roughly_similar(print, block.print)) found = kRoughDistance;
    if (!found || *found >= least) continue;
    best = &block;
    least = *found;
  }
  return best == nullptr ? Match{} : choose_sibling(*best, print, message);
}

// At a low learning rate the samples cannot tell a model from its reference, but the hashes can.
BlockIndex::Match BlockIndex::choose_sibling(Block& first, const Fingerprint& print,
                                             std::uint64_t message) {
  Block* best = &first;
  Block* overwritten = nullptr;
  unsigned least = UINT32_MAX;
  unsigned count = 0;
  for (Block* each = &first; count == 0 || each != &first; each = &(*this)[each->sibling]) {
    ++count;
    if (is_same_block(each->print, print)) return {.block = each};
    if (std::ranges::count(each->earlier_hashes, static_cast<std::uint32_t>(print.hash)) > 0)
      overwritten = each;
    if (each->sibling == each->number || each->last_use >= message) continue;
    unsigned found = distance(print, each->print).value_or(kRoughDistance);
    if (each->has_returned) found = 2 * found + 32;
    if (found >= least) continue;
    best = each;
    least = found;
  }
  if (overwritten == nullptr || count >= kMaxSiblings) return {.block = best};
  return {.block = overwritten, .is_earlier_version = true};
}

void BlockIndex::link(std::uint32_t previous, const Block& block) {
  if (block.next < end_) fetch_ahead(&(*this)[block.next], sizeof(Block), 0);
  if (previous < end_) {
    (*this)[previous].next = block.number;
    return;
  }
  if (last_piece_ < end_) {
    auto& next = (*this)[last_piece_].next_pieces;
    if (next[0] != block.number) next = {block.number, next[0]};
  }
  last_piece_ = block.number;
}

Block& BlockIndex::add(const Fingerprint& print, Block* sibling) {
  if (is_full()) {
    if (end_ / kChunk == chunks_.size()) chunks_.emplace_back();
    chunks_.back().reserve(kChunk);
    chunks_.back().emplace_back();
    first_unused_ = end_++;
  }
  Block& block = (*this)[first_unused_];
  block.number = std::exchange(first_unused_, block.sibling);
  block.sibling = sibling == nullptr ? block.number : std::exchange(sibling->sibling, block.number);
  block.print = print;
  ++size_;
  for (const std::uint64_t key : keys_of(print)) keys_.insert(key, block.number);
  return block;
}

void BlockIndex::update(Block& block, const Fingerprint& print) {
  const auto before = keys_of(std::exchange(block.print, print));
  const auto after = keys_of(print);
  std::ranges::rotate(block.earlier_hashes, block.earlier_hashes.end() - 1);
  block.earlier_hashes[0] = static_cast<std::uint32_t>(before[0]);
  for (std::size_t i = 0; i < after.size(); ++i) {
    if (before[i] != after[i]) keys_.erase(before[i], block.number);
    keys_.insert(after[i], block.number);
  }
}

void BlockIndex::remove(Block& block) {
  for (const std::uint64_t key : keys_of(block.print)) keys_.erase(key, block.number);
  Block* before = &block;
  while (before->sibling != block.number) before = &(*this)[before->sibling];
  before->sibling = block.sibling;
  const std::uint32_t unused = std::exchange(first_unused_, block.number);
  block = {};
  block.sibling = unused;
  --size_;
}

}  // namespace gradwire::nccl::history
