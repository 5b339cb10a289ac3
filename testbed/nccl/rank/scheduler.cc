#include "scheduler.h"

#include <algorithm>
#include <chrono>

namespace cuda_on_cpu {

void run_kernels(const std::vector<Communicator*>& communicators, std::size_t slice_limit) {
  using Clock = std::chrono::steady_clock;
  Clock::time_point last_progress = Clock::now();
  for (std::size_t slices = 0; slices < slice_limit;) {
    const std::size_t before = slices;
    for (Communicator* communicator : communicators) slices += communicator->advance();
    if (std::ranges::all_of(communicators, &Communicator::is_idle)) return;
    if (slices != before) {
      last_progress = Clock::now();
      continue;
    }
    for (const Communicator* communicator : communicators) communicator->check();
    pause(Clock::now() - last_progress,
          std::ranges::any_of(communicators, &Communicator::polls_flags));
  }
}

}  // namespace cuda_on_cpu
