// Remembers blocks that were sent but not stored, in at most 4 MB, to notice when they recur.
//
// Level 0 has every block of the last 200 MB. Three further levels have ever thinner samples, the
// last of 270 GB. Neighbors recur together, so a sample stands for the blocks that followed it.
#pragma once

#include <deque>

#include "nccl/history/fingerprint.h"
#include "nccl/history/key_table.h"
#include "nccl/history/retention.h"

namespace gradwire::nccl::history {

struct Sighting {
  Fingerprint print;
  Traffic time;
  std::uint64_t message = 0;
  std::uint32_t earlier_hash = 0;  ///< of the version before this one
  bool has_recurred = false, has_changed = false;
  bool is_shared = false;  ///< by two nearly equal tensors, since an earlier version has returned
  /// It starts a mebibyte of its message. Only such blocks are always looked up, and so can be
  /// samples.
  bool is_anchor = false;
};

class Sightings {
 public:
  static constexpr std::size_t kRecentBlocks = 6144;

  struct Match {
    Sighting sighting;
    std::size_t level = 0;
    std::size_t forgotten_blocks = 0;  ///< an upper estimate of those that it stands for
  };

  /// A block that replaces a match passes that one's level, and so remains a sample.
  void add(const Sighting& sighting, std::size_t min_level = 0);
  /// Lets the last sighting stand for further bytes, which are not examined.
  void skip(std::size_t bytes);
  /// Makes the next samples come early, so that even a short run of unknown blocks has one.
  void start_run() noexcept { is_run_start_ = true; }
  /// Removes and returns an equal or similar block of an earlier message.
  std::optional<Match> take(const Fingerprint& print, std::uint64_t message);
  bool contains(const Fingerprint& print) const { return find(print, UINT64_MAX) != kNoEntry; }
  void prefetch(const Fingerprint& print) const;
  std::size_t memory_bytes() const noexcept;

 private:
  static constexpr std::uint32_t kLevels = 4;

  struct Entry {
    Sighting sighting;               ///< of size 0 once it is taken
    std::uint64_t serial = 0;        ///< counts the blocks before it
    std::size_t skipped_blocks = 0;  ///< after it
  };
  struct Level {
    std::deque<Entry> ring;
    std::size_t next = 0;
    std::uint64_t last_serial = 0;
    std::uint64_t forgotten_serial = 0;  ///< the ring has overwritten the entries up to this one
    std::uint32_t expected = kNoEntry;   ///< the number of the entry after the last match
  };

  std::uint32_t find(const Fingerprint& print, std::uint64_t message) const;
  void erase(std::uint32_t number);

  std::array<Level, kLevels> levels_;
  KeyTable keys_{8};  ///< A number is kLevels times the index in a ring, plus the level.
  std::uint64_t serial_ = UINT32_MAX;  ///< This start makes the first block a sample.
  Entry* last_ = nullptr;
  bool is_run_start_ = false;
};

}  // namespace gradwire::nccl::history
