#include "exchange/protocol/buffer_pool.h"

#include <bit>
#include <map>
#include <mutex>
#include <set>

#include "frame/tensor_body.h"

namespace gradwire::exchange {

struct BufferPool::Idle {
  std::mutex mutex;
  std::size_t room = 0;
  std::map<std::size_t, std::vector<std::unique_ptr<Buffer>>> by_size;
  std::set<std::size_t> used;  ///< the sizes that were taken since the last sweep
  std::size_t takes = 0;

  /// Now and then frees the sizes that are no longer asked for, such as those of a warm-up.
  void count_take() {
    constexpr std::size_t kTakesPerSweep = 1024;
    if (++takes % kTakesPerSweep != 0) return;
    for (auto& [size, stack] : by_size) {
      if (used.contains(size)) continue;
      room += size * stack.size();
      stack.clear();
    }
    used.clear();
  }
};

BufferPool::BufferPool(std::size_t idle_bytes) : idle_(std::make_shared<Idle>()) {
  idle_->room = idle_bytes;
}

std::shared_ptr<Buffer> BufferPool::take(std::size_t bytes) {
  constexpr std::size_t kSmallestPooled = 32768;  // malloc reuses smaller blocks well
  bytes += frame::kTrailerSlack;
  if (bytes < kSmallestPooled) {
    if (const std::unique_lock lock(idle_->mutex, std::try_to_lock); lock) idle_->count_take();
    return std::make_shared<Buffer>(bytes);
  }
  const std::size_t unit = std::bit_floor(bytes) / 8;  // eight size classes per octave
  const std::size_t size = (bytes + unit - 1) / unit * unit;
  std::unique_ptr<Buffer> buffer;
  {
    const std::scoped_lock lock(idle_->mutex);
    idle_->used.insert(size);
    idle_->count_take();
    if (auto& stack = idle_->by_size[size]; !stack.empty()) {
      buffer = std::move(stack.back());
      stack.pop_back();
      idle_->room += size;
    }
  }
  if (!buffer) buffer = std::make_unique<Buffer>(size);
  const auto give_back = [idle = idle_, size](Buffer* released) {
    std::unique_ptr<Buffer> owned(released);
    const std::scoped_lock lock(idle->mutex);
    if (idle->room < size) return;
    try {
      idle->by_size[size].push_back(std::move(owned));
    } catch (const std::bad_alloc&) {
      return;  // freed instead of kept
    }
    idle->room -= size;
  };
  return {buffer.release(), give_back};
}

}  // namespace gradwire::exchange
