#include "kernel.h"

#include <algorithm>
#include <thread>

namespace cuda_on_cpu {

using namespace std::chrono_literals;

std::size_t Kernel::advance() {
  std::size_t slices = 0;
  for (Stages& stages : channels) {
    Stage& stage = stages.front();
    for (auto block = stage.begin(); block != stage.end(); ++block) {
      const bool must_wait = std::any_of(stage.begin(), block, [&](const Block& earlier) {
        return earlier.in == block->in && earlier.out == block->out;
      });
      if (!must_wait && block->advance()) ++slices;
    }
    std::erase_if(stage, [](const Block& block) { return block.slices.empty(); });
    if (stage.empty()) stages.pop_front();
  }
  std::erase_if(channels, [](const Stages& stages) { return stages.empty(); });
  return slices;
}

bool Kernel::polls_flags() const {
  return std::ranges::any_of(channels, [](const Stages& stages) {
    return std::ranges::any_of(stages.front(), [](const Block& block) {
      return !block.in.empty() && block.in.front().protocol() != Protocol::simple;
    });
  });
}

void Kernel::run() {
  constexpr auto kAbortLatency = 10ms;  // This is a guess at NCCL's 10,000 polls between checks.
  auto last_progress = std::chrono::steady_clock::now();
  while (!is_done()) {
    if (advance() > 0) {
      last_progress = std::chrono::steady_clock::now();
      continue;
    }
    const auto waited = std::chrono::steady_clock::now() - last_progress;
    if (waited > kAbortLatency && shared_field<unsigned>(abort_flag) != 0) return;
    pause(waited, polls_flags());
  }
}

/// Flags are watched while the transport is likely to write them. Otherwise it may as well have the
/// core, and the pauses grow with the wait, which they prolong by about 1%.
void pause(std::chrono::nanoseconds waited, bool polls_flags) {
  if (waited < 2ms && polls_flags) {
    std::this_thread::yield();
  } else {
    std::this_thread::sleep_for(std::clamp<std::chrono::nanoseconds>(waited / 64, 50us, 5ms));
  }
}

}  // namespace cuda_on_cpu
