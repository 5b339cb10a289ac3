// The threads that code the tensors of one LossyState, each with its own scratch memory.
#pragma once

#include <algorithm>
#include <functional>

#include "gradwire/threads.h"
#include "lossy/coder/memory.h"

namespace gradwire::lossy {

class CoderTeam {
 public:
  /// `threads` counts the caller. Throws invalid_argument unless it is 1 to 1024.
  explicit CoderTeam(int threads) : pool_(threads), memories_(static_cast<std::size_t>(threads)) {}

  std::size_t size() const noexcept { return memories_.size(); }
  /// That of the calling thread, which is worker 0.
  CoderMemory& memory() noexcept { return memories_.front(); }
  /// Frees the scratch memory, which otherwise keeps the size of its largest use.
  void release_memory() {
    std::ranges::generate(memories_, [] { return CoderMemory(); });
  }

  using Task = std::function<void(std::size_t index, std::size_t worker, CoderMemory& memory)>;

  /// Runs one task for each of `sizes`, the largest first. A thread that finds none left helps
  /// with the loops inside the others (base/threads/split.h). All tasks run; then the exception of
  /// the lowest index is thrown, as one thread would have found it.
  void run(std::span<const std::uint64_t> sizes, const Task& task);

 private:
  ThreadPool pool_;
  std::vector<CoderMemory> memories_;
};

}  // namespace gradwire::lossy
