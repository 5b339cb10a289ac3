// Loops that share their iterations among the threads that the current task may use.
#pragma once

#include <utility>

#include "base/threads/parallel.h"

namespace gradwire {

namespace detail {
inline thread_local int split_threads = 1;  // NOLINT(*-non-const-global-variables): set by scope
}

/// While it lives, `split_range` on this thread uses so many threads. Otherwise it uses one.
class SplitThreads {
 public:
  explicit SplitThreads(int threads) noexcept
      : former_(std::exchange(detail::split_threads, threads)) {}
  ~SplitThreads() { detail::split_threads = former_; }
  SplitThreads(const SplitThreads&) = delete;
  SplitThreads(SplitThreads&&) = delete;
  SplitThreads& operator=(const SplitThreads&) = delete;
  SplitThreads& operator=(SplitThreads&&) = delete;

 private:
  int former_;
};

/// How many threads a pass over so many elements is worth. Waking one takes about as long as
/// reading 2^16 floats.
inline int threads_for(std::size_t elements) noexcept {
  constexpr std::size_t kLeastShare = std::size_t{1} << 17U;
  if (elements < 2 * kLeastShare) return 1;
  return static_cast<int>(std::min<std::size_t>(elements / kLeastShare, detail::split_threads));
}

/// Calls `function(first, last, part)` for at most `parts` ranges that cover 0 to n in order, and
/// begin at multiples of `alignment`. The caller's result must not depend on the cuts.
template <typename Function>
void split_range(std::size_t n, std::size_t alignment, int parts, const Function& function) {
  if (parts <= 1) return function(std::size_t{0}, n, std::size_t{0});
  parallel_parts((n + alignment - 1) / alignment, parts,
                 [&](std::size_t first, std::size_t last, std::size_t part) {
                   const SplitThreads undivided(1);
                   if (first < last)
                     function(first * alignment, std::min(last * alignment, n), part);
                 });
}

/// Calls `function(first, count)` for ranges that cover n elements and share no cache line.
template <typename Function>
void split_elements(std::size_t n, const Function& function) {
  constexpr std::size_t kAlignment = 2048;
  split_range(n, kAlignment, threads_for(n),
              [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
                function(first, last - first);
              });
}

/// The same for n accesses at scattered addresses, each of which costs a cache line of floats.
template <typename Function>
void split_accesses(std::size_t n, const Function& function) {
  constexpr std::size_t kLine = 16;
  split_range(n, kLine, threads_for(n * kLine),
              [&](std::size_t first, std::size_t last, std::size_t /*part*/) {
                function(first, last - first);
              });
}

/// Raises `most` to `value`, also where several threads do so at once.
template <typename T>
void raise_atomically(T& most, T value) noexcept {
  const std::atomic_ref<T> shared(most);
  T seen = shared.load(std::memory_order_relaxed);
  while (seen < value && !shared.compare_exchange_weak(seen, value, std::memory_order_relaxed)) {
  }
}

}  // namespace gradwire
