#include "traces/oracle.h"

#include <algorithm>
#include <unordered_map>
#include <utility>

#include "nccl/history/slot.h"

namespace gradwire::traces {

std::vector<double> oracle_bytes(const std::vector<Step>& trace, std::uint64_t memory_bytes) {
  struct Use {
    const Transfer* transfer = nullptr;
    std::size_t index = 0;
    double time = 0;
  };
  struct Gap {
    std::size_t begin, end, step;
    double bytes, saving, priority;
  };
  std::vector<double> sent(trace.size());
  std::vector<Gap> gaps;
  std::unordered_map<std::uint64_t, Use> last_uses;
  Use now;
  for (std::size_t step = 0; step < trace.size(); ++step) {
    for (const Transfer& transfer : trace[step].transfers) {
      const auto bytes = static_cast<double>(transfer.blocks * nccl::history::kBlockBytes);
      now = {.transfer = &transfer, .index = now.index + 1, .time = now.time + bytes};
      const Use last = std::exchange(last_uses[transfer.tensor], now);
      const double whole = size_fraction(transfer, nullptr);
      const double saving = whole - size_fraction(transfer, last.transfer);
      sent[step] += whole * bytes;
      if (saving <= 0) continue;
      gaps.push_back({
          .begin = last.index,
          .end = now.index,
          .step = step,
          .bytes = bytes,
          .saving = saving,
          .priority = saving / (now.time - last.time),
      });
    }
  }
  std::ranges::stable_sort(gaps, std::greater(), &Gap::priority);
  std::vector<double> free(now.index, static_cast<double>(memory_bytes));
  for (const Gap& gap : gaps) {
    const std::span during = std::span(free).subspan(gap.begin, gap.end - gap.begin);
    const double kept = std::min(gap.bytes, std::ranges::min(during));
    for (double& bytes : during) bytes -= kept;
    sent[gap.step] -= kept * gap.saving;
  }
  return sent;
}

}  // namespace gradwire::traces
