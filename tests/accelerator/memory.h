// Device memory: the happens-before check of its accesses, and the reuse of freed blocks.
#pragma once

#include <bitset>
#include <cstring>

#include <c10/core/Allocator.h>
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
class DeviceAllocator final : public c10::Allocator {
 public:
  std::size_t allocated_bytes = 0;
  std::size_t peak_bytes = 0;

  c10::DataPtr allocate(std::size_t bytes) override {
    const c10::impl::VirtualGuardImpl guard(kType);
    const c10::Device device = guard.getDevice();
    if (bytes == 0) return {nullptr, device};
    guard.setDevice(device);  // memory needs a context
    const int slot = slot_of(guard.getStream(device));
    auto* data = static_cast<char*>(c10::alloc_cpu(bytes));
    std::memset(data, kPoison, bytes);
    auto* block = new Block{data, bytes, slot, {}, {}};

    const Lock lock;
    const Point& point = timeline.end_of(slot);
    std::erase_if(freed_[slot], [&](const Use& use) { return use.precedes(point); });
    block->uses = freed_[slot];
    block->uses.push_back({{}, {}, slot, point.ticks[slot], true, "the block's previous owner"});
    for (Use& use : block->uses) use.begin = data, use.end = data + bytes;
    allocated_bytes += bytes;
    peak_bytes = std::max(peak_bytes, allocated_bytes);
    return {data, block, &release, device};
  }

  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }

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
    get().allocated_bytes -= block->bytes;
    c10::free_cpu(block->data);
  }

  std::array<std::vector<Use>, kStreams> freed_;
};

}  // namespace sim
