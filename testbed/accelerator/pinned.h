// Pinned host memory, and the asynchronous copies from and to it.
//
// Host code uses raw pointers, so its accesses cannot be intercepted. Instead, the target of a copy
// to the host holds NaNs until the host has seen the copy complete, and the host side of any copy
// must be unchanged at that time.
#pragma once

#include <bit>
#include <cstring>
#include <list>
#include <map>

#include <c10/core/Allocator.h>
#include <c10/core/Storage.h>
#include <c10/core/impl/alloc_cpu.h>

#include "timeline.h"

namespace sim {

constexpr char kPoison = '\xff';  // NaN in every float type

// Like PyTorch's, it rounds sizes up to a power of two and never returns memory to the system.
class PinnedAllocator final : public c10::Allocator {
 public:
  std::size_t reserved_bytes() const { return reserved_bytes_; }

  c10::DataPtr allocate(std::size_t bytes) override {
    if (bytes == 0) return {nullptr, c10::kCPU};
    const Lock lock;
    const std::size_t size = std::bit_ceil(bytes);
    auto cached = free_.extract(size);
    char* data = cached ? cached.mapped() : static_cast<char*>(c10::alloc_cpu(size));
    if (!cached) reserved_bytes_ += size;
    sizes_[data] = size;
    std::memset(data, kPoison, bytes);
    return {data, data, &release, c10::kCPU};
  }

  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }

  bool holds(const void* pointer) const {
    const Lock lock;
    const auto* data = static_cast<const char*>(pointer);
    auto block = sizes_.upper_bound(data);
    if (block == sizes_.begin()) return false;
    --block;
    return data < block->first + block->second;
  }

  static PinnedAllocator& get() {
    static auto* allocator = new PinnedAllocator;
    return *allocator;
  }

 private:
  static void release(void* data) {
    const Lock lock;
    get().free_.emplace(get().sizes_.at(static_cast<char*>(data)), static_cast<char*>(data));
  }

  std::map<const char*, std::size_t> sizes_;
  std::multimap<std::size_t, char*> free_;
  std::size_t reserved_bytes_ = 0;
};

// The copies that the host has not seen complete. Callers hold the lock.
class Transfers {
 public:
  // Call before the bytes move: earlier copies of the same range take effect first.
  void order(const Use& use) {
    retire_if([&](const Transfer& earlier) {
      if (!earlier.use.overlaps(use) || !(earlier.use.writes || use.writes)) return false;
      if (!earlier.use.precedes(timeline.streams[use.slot])) {
        timeline.report(c10::str("race on pinned memory: ", use.describe(),
                                 " is not ordered after ", earlier.use.describe()));
      }
      return true;
    });
  }

  // Call after the bytes have moved.
  void add(const Use& use, const c10::Storage& storage) {
    pending_.push_back({.use = use, .storage = storage, .bytes = std::string(use.begin, use.end)});
    if (use.writes) std::fill(use.begin, use.end, kPoison);
  }

  void retire_completed() {
    retire_if([](const Transfer& transfer) { return transfer.use.precedes(timeline.host); });
  }

  void check_pending() const { std::ranges::for_each(pending_, check); }

 private:
  struct Transfer {
    Use use;
    c10::Storage storage;  // PyTorch does not reuse a pinned block before its copies end
    std::string bytes;
  };

  static void check(const Transfer& transfer) {
    const Use& use = transfer.use;
    const std::string_view found(use.begin, use.end);
    if (use.writes ? found.find_first_not_of(kPoison) != std::string_view::npos
                   : found != transfer.bytes) {
      timeline.report(c10::str("the host wrote to pinned memory during ", use.describe()));
    }
  }

  template <typename Predicate>
  void retire_if(Predicate is_over) {
    pending_.remove_if([&](const Transfer& transfer) {
      if (!is_over(transfer)) return false;
      check(transfer);
      if (transfer.use.writes) {
        std::ranges::copy(transfer.bytes, transfer.use.begin);
      }
      return true;
    });
  }

  std::list<Transfer> pending_;
};

// NOLINTNEXTLINE(*-non-const-global-variables, *-throwing-static-initialization)
inline Transfers& transfers = *new Transfers;

}  // namespace sim
