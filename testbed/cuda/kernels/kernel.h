#pragma once

#include <chrono>
#include <deque>
#include <vector>

#include "block.h"

namespace cuda_on_cpu {

/// The work of one launch. Its channels run concurrently, and each runs its stages in order.
struct Kernel {
  std::vector<Stages> channels;
  Address abort_flag = nullptr;

  /// Gives each running block one turn, and returns how many slices they processed.
  std::size_t advance();
  bool is_done() const { return channels.empty(); }
  /// Tells whether a running block polls flags in its receive buffers.
  bool polls_flags() const;

  /// Runs to the end. Like a GPU, it never learns of a network error, and notices an abort only
  /// while it waits.
  void run();
};

/// Lets other threads run, after kernels have made no progress for this long.
void pause(std::chrono::nanoseconds waited, bool polls_flags);

}  // namespace cuda_on_cpu
