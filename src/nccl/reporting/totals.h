// Counts of traffic that can be added over ranks and subtracted over time.
#pragma once

#include <deque>

#include "nccl/coding/causes.h"

namespace gradwire::nccl {

inline constexpr std::size_t kSavingCount = transport::Savings::kSize;

/// sent_bytes - saved_bytes() + overhead_bytes() equals wire_bytes().
struct Totals {
  std::uint64_t sent_bytes = 0;      ///< NCCL's messages
  std::uint64_t received_bytes = 0;  ///< NCCL's messages
  std::uint64_t received_wire_bytes = 0;
  std::array<std::uint64_t, kCauseCount> wire_bytes_by_cause{};
  transport::Savings savings;
};

std::uint64_t wire_bytes(const Totals& totals);
std::uint64_t saved_bytes(const Totals& totals);
/// Returns what the plugin has added: headers, and pieces that it has sent again.
std::uint64_t overhead_bytes(const Totals& totals);
inline std::uint64_t message_bytes(const Totals& totals) {
  return totals.sent_bytes + totals.received_bytes;
}
Totals operator-(Totals later, const Totals& earlier);

/// The plugin cannot see where a step begins. So the recent traffic is the later half of all, which
/// soon leaves the warm-up behind, but at most that of the last ten minutes with any traffic.
class RecentTraffic {
 public:
  /// Takes the totals about once per second, and returns the recent part of them.
  Totals update(const Totals& totals);

 private:
  std::deque<Totals> earlier_{Totals{}};
};

}  // namespace gradwire::nccl
