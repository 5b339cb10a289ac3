#include "lossy/coder/team.h"

#include <numeric>

#include "base/threads/split.h"

namespace gradwire::lossy {

void CoderTeam::run(std::span<const std::uint64_t> sizes, const Task& task) {
  std::vector<std::size_t> order(sizes.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  if (size() > 1)
    std::ranges::stable_sort(order, std::greater(), [sizes](std::size_t i) { return sizes[i]; });
  // Below this, waking a thread takes longer than it saves.
  constexpr std::uint64_t kLeastElements = 32768;
  const bool is_small = std::reduce(sizes.begin(), sizes.end()) < kLeastElements;
  const int threads = is_small ? 1 : static_cast<int>(size());
  std::vector<std::exception_ptr> errors(sizes.size());
  const LentThreads lent(pool_);
  parallel_for(order.size(), threads, [&](std::size_t k, std::size_t worker) {
    const LentThreads lent_to_worker(pool_);
    const SplitThreads split(threads);
    try {
      task(order[k], worker, memories_[worker]);
    } catch (...) {
      errors[order[k]] = std::current_exception();
    }
  });
  for (const std::exception_ptr& error : errors)
    if (error) std::rethrow_exception(error);
}

}  // namespace gradwire::lossy
