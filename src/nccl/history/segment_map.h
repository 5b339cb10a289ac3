// Which blocks lie in which segments at one end of a connection. It holds none of their bytes.
#pragma once

#include <map>
#include <vector>

#include "nccl/history/slot.h"

namespace gradwire::nccl::history {

/// Blocks are appended to the newest segment. The pages of a removed block are not used again.
class SegmentMap {
 public:
  struct Segment {
    std::vector<std::uint32_t> blocks;  ///< including those that have left
    std::size_t live_pages = 0;
  };

  explicit SegmentMap(std::uint32_t last_number) : newest_(last_number) {}

  bool has_space(std::size_t bytes) const { return pages_for(bytes) <= free_pages_; }
  std::uint32_t next_number() const {
    std::uint32_t number = newest_ + 1;
    while (number == 0 || segments_.contains(number)) ++number;
    return number;
  }
  void open() {
    newest_ = next_number();
    segments_[newest_] = {};
    free_pages_ = kSegmentPages;
  }
  /// Returns the segment's blocks.
  std::vector<std::uint32_t> close(std::uint32_t number) {
    auto node = segments_.extract(number);
    live_pages_ -= node.mapped().live_pages;
    if (number == newest_) free_pages_ = 0;
    return std::move(node.mapped().blocks);
  }

  Slot add(std::uint32_t block, std::size_t bytes) {
    Segment& segment = segments_.at(newest_);
    const auto page = static_cast<std::uint16_t>(kSegmentPages - free_pages_);
    segment.blocks.push_back(block);
    segment.live_pages += pages_for(bytes);
    live_pages_ += pages_for(bytes);
    free_pages_ -= pages_for(bytes);
    return {.segment = newest_, .page = page};
  }
  /// Returns whether the segment is empty now.
  bool remove(Slot slot, std::size_t bytes) {
    live_pages_ -= pages_for(bytes);
    return (segments_.at(slot.segment).live_pages -= pages_for(bytes)) == 0;
  }

  /// Whether holes waste so much memory that this segment's blocks are worth sending again.
  bool is_fragmented(std::uint32_t number) const {
    const std::size_t holes = segments_.size() * kSegmentPages - free_pages_ - live_pages_;
    return holes > live_pages_ / 16 + kSegmentPages && number != 0 && number != newest_ &&
           segments_.at(number).live_pages < kSegmentPages * 7 / 8;
  }

  bool contains(std::uint32_t number) const { return segments_.contains(number); }
  std::uint32_t highest_number() const { return segments_.rbegin()->first; }
  std::size_t size() const noexcept { return segments_.size(); }
  std::size_t live_bytes() const noexcept { return live_pages_ * kPageBytes; }

 private:
  std::map<std::uint32_t, Segment> segments_;
  std::uint32_t newest_;
  std::size_t free_pages_ = 0;  ///< at the end of the newest segment
  std::size_t live_pages_ = 0;
};

}  // namespace gradwire::nccl::history
