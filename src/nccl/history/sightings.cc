#include "nccl/history/sightings.h"

#include <algorithm>

#include "nccl/history/slot.h"

namespace gradwire::nccl::history {
namespace {

constexpr std::array<std::size_t, 4> kSampleStrides{0, 32, 128, 1024};
constexpr std::array<std::size_t, 4> kRingSizes{Sightings::kRecentBlocks, 1024, 4096, 8192};

}  // namespace

void Sightings::add(const Sighting& sighting, std::size_t min_level) {
  std::size_t at = min_level;
  if (sighting.is_anchor) {
    const std::size_t haste = std::exchange(is_run_start_, false) ? 8 : 1;
    for (std::size_t i = at + 1; i < kLevels; ++i)
      if (haste * (serial_ - levels_[i].last_serial) >= kSampleStrides[i]) at = i;
  }
  for (std::size_t i = 0; i <= at; ++i) levels_[i].last_serial = serial_;

  Level& level = levels_[at];
  const auto number = static_cast<std::uint32_t>(level.next * kLevels + at);
  if (level.next == level.ring.size()) level.ring.emplace_back();
  erase(number);
  level.forgotten_serial = level.ring[level.next].serial;
  level.ring[level.next] = {.sighting = sighting, .serial = serial_};
  for (const std::uint64_t key : keys_of(sighting.print)) keys_.insert(key, number);
  last_ = &level.ring[level.next];
  level.next = (level.next + 1) % kRingSizes[at];
  ++serial_;
}

void Sightings::skip(std::size_t bytes) {
  const std::size_t blocks = (bytes + kBlockBytes - 1) / kBlockBytes;
  if (last_ != nullptr) last_->skipped_blocks += blocks;
  serial_ += blocks;
}

void Sightings::erase(std::uint32_t number) {
  Fingerprint& print = levels_[number % kLevels].ring[number / kLevels].sighting.print;
  if (std::exchange(print.bytes, 0) == 0) return;
  prefetch(print);
  for (const std::uint64_t key : keys_of(print)) keys_.erase(key, number);
}

// The messages push the table out of the caches. This lets the misses of one block overlap.
void Sightings::prefetch(const Fingerprint& print) const {
  for (const std::uint64_t key : keys_of(print)) keys_.prefetch(key);
}

std::uint32_t Sightings::find(const Fingerprint& print, std::uint64_t message) const {
  const auto matches = [&](std::uint32_t number) {
    const std::deque<Entry>& ring = levels_[number % kLevels].ring;
    if (number == kNoEntry || number / kLevels >= ring.size()) return false;
    const Sighting& other = ring[number / kLevels].sighting;
    return other.print.bytes == print.bytes && other.message < message &&
           (other.print.hash == print.hash || distance(print, other.print));
  };
  for (const std::uint64_t key : keys_of(print))
    if (const std::uint32_t number = keys_.find(key); matches(number)) return number;
  for (const Level& level : levels_)
    if (matches(level.expected)) return level.expected;
  return kNoEntry;
}

std::optional<Sightings::Match> Sightings::take(const Fingerprint& print, std::uint64_t message) {
  const std::uint32_t number = find(print, message);
  if (number == kNoEntry) return std::nullopt;
  const std::size_t at = number % kLevels;
  const Entry& entry = levels_[at].ring[number / kLevels];
  Match match{
      .sighting = entry.sighting,
      .level = at,
      .forgotten_blocks = entry.skipped_blocks,
  };
  // Twice the stride bridges a sample that has changed beyond recognition.
  for (std::size_t i = 0; i < at; ++i)
    if (entry.serial < levels_[i].forgotten_serial)
      match.forgotten_blocks = 2 * kSampleStrides[i + 1];
  levels_[at].expected =
      static_cast<std::uint32_t>((number + kLevels) % (kLevels * kRingSizes[at]));
  erase(number);
  return match;
}

std::size_t Sightings::memory_bytes() const noexcept {
  std::size_t bytes = keys_.memory_bytes();
  for (const Level& level : levels_) bytes += level.ring.size() * sizeof(Entry);
  return bytes;
}

}  // namespace gradwire::nccl::history
