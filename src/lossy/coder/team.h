// The threads that code the tensors of one LossyState, each with its own scratch.
#pragma once

#include <mutex>

#include "gradwire/threads.h"
#include "lossy/coder/coder.h"

namespace gradwire::lossy {

class CoderTeam {
 public:
  /// `threads` counts the caller. Throws invalid_argument unless it is 1 to 1024.
  explicit CoderTeam(int threads)
      : pool_(threads), memories_(static_cast<std::size_t>(threads) - 1) {
    for (CoderMemory& memory : memories_) memory.team = this;
  }

  std::size_t size() const noexcept { return memories_.size() + 1; }
  /// Guards what the tasks on different parts of one tensor share.
  std::mutex& mutex() noexcept { return mutex_; }

  using Task = std::function<void(std::size_t index, std::size_t worker, CoderMemory& memory)>;

  /// Runs one task for each of `sizes`, the largest first. A thread that finds none left helps
  /// with the loops inside the others (base/threads/split.h). Worker 0 uses `memory`. All tasks
  /// run; then the exception of the lowest index is thrown, as one thread would have found it.
  void run(std::span<const std::uint64_t> sizes, CoderMemory& memory, const Task& task);

 private:
  ThreadPool pool_;
  std::vector<CoderMemory> memories_;
  std::mutex mutex_;
};

/// The threads that code with this memory.
inline std::size_t team_size(const CoderMemory& memory) noexcept {
  return memory.team == nullptr ? 1 : memory.team->size();
}

}  // namespace gradwire::lossy
