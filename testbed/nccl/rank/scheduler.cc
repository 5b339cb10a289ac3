#include "scheduler.h"

#include <algorithm>
#include <chrono>
#include <thread>

namespace nccl_on_cpu {

void run_kernels(const std::vector<Communicator*>& communicators, std::size_t slice_limit) {
  using Clock = std::chrono::steady_clock;
  using namespace std::chrono_literals;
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
    // Flags are watched while the transport is likely to write them. Otherwise it may as well have
    // the core, and the pauses grow with the wait, which they prolong by about 1%.
    const Clock::duration waited = Clock::now() - last_progress;
    if (waited < 2ms && std::ranges::any_of(communicators, &Communicator::polls_flags)) {
      std::this_thread::yield();
    } else {
      std::this_thread::sleep_for(std::clamp<Clock::duration>(waited / 64, 50us, 5ms));
    }
  }
}

}  // namespace nccl_on_cpu
