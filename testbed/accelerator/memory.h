// Device memory: the happens-before check of its accesses, and the reuse of freed blocks.
#pragma once

#include <bitset>
#include <cstring>
#include <utility>

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/core/impl/alloc_cpu.h>

#include "pinned.h"
#include "timeline.h"

namespace sim {

struct Block {
  char* data;
  std::size_t bytes;
  int slot;  // of the stream that allocated it
  std::bitset<kStreams> recorded;
  std::vector<Use> uses;

  // The caller holds the lock.
  void access(const Use& use) {
    const Point& point = timeline.streams[use.slot];
    std::erase_if(uses, [&](const Use& earlier) {
      if (!earlier.precedes(point)) {
        if (earlier.overlaps(use) && (earlier.writes || use.writes)) {
          timeline.report(
              c10::str("race: ", use.describe(), " is not ordered after ", earlier.describe()));
        }
        return false;
      }
      const bool is_covered = use.begin <= earlier.begin && earlier.end <= use.end;
      return earlier.precedes(timeline.host) || (is_covered && (use.writes || !earlier.writes));
    });
    uses.push_back(use);
  }
};

// A caching allocator gives a freed block to the next allocation on the block's stream at once,
// unless record_stream named another stream. This one assumes the worst: every new block inherits
// the unfinished uses of all blocks that were freed on its stream.
class DeviceAllocator final : public c10::DeviceAllocator {
 public:
  std::size_t allocated_bytes() const { return allocated_bytes_; }
  std::size_t take_peak_bytes() { return std::exchange(peak_bytes_, allocated_bytes_); }

  c10::DataPtr allocate(std::size_t bytes) override {
    const c10::impl::VirtualGuardImpl guard(kType);
    const c10::Device device = guard.getDevice();
    if (bytes == 0) return {nullptr, device};
    guard.setDevice(device);  // memory needs a context
    const int slot = slot_of(guard.getStream(device));
    auto* data = static_cast<char*>(c10::alloc_cpu(bytes));
    std::memset(data, kPoison, bytes);
    auto* block = new Block{.data = data, .bytes = bytes, .slot = slot, .recorded = {}, .uses = {}};

    const Lock lock;
    const Point& point = timeline.end_of(slot);
    std::erase_if(freed_[slot], [&](const Use& use) { return use.precedes(point); });
    block->uses = freed_[slot];
    block->uses.push_back({
        .begin = {},
        .end = {},
        .slot = slot,
        .tick = point.ticks[slot],
        .writes = true,
        .name = "the block's previous owner",
    });
    for (Use& use : block->uses) use.begin = data, use.end = data + bytes;
    allocated_bytes_ += bytes;
    peak_bytes_ = std::max(peak_bytes_, allocated_bytes_);
    return {data, block, &release, device};
  }

  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }

  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    const Lock lock;
    if (Block* block = block_of(data)) block->recorded.set(slot_of(stream));
  }

  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t /*pool*/) override {}
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex /*device*/) override {
    return {};
  }
  void resetAccumulatedStats(c10::DeviceIndex /*device*/) override {}
  void resetPeakStats(c10::DeviceIndex /*device*/) override {}

  static Block* block_of(const c10::DataPtr& data) { return data.cast_context<Block>(&release); }

  static DeviceAllocator& get() {
    static auto* allocator = new DeviceAllocator;
    return *allocator;
  }

 private:
  static constexpr std::string_view kFreed = " of a block that was freed without record_stream";

  static void release(void* context) {
    const std::unique_ptr<Block> block(static_cast<Block*>(context));
    const Lock lock;
    for (Use& use : block->uses) {
      if (use.slot == block->slot || block->recorded[use.slot] || use.name.ends_with(kFreed)) {
        continue;
      }
      use.name += kFreed;
      get().freed_[block->slot].push_back(use);
    }
    get().allocated_bytes_ -= block->bytes;
    c10::free_cpu(block->data);
  }

  std::array<std::vector<Use>, kStreams> freed_;
  std::size_t allocated_bytes_ = 0;
  std::size_t peak_bytes_ = 0;
};

}  // namespace sim
