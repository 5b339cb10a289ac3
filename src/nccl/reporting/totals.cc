#include "nccl/reporting/totals.h"

#include <numeric>

namespace gradwire::nccl {

std::uint64_t wire_bytes(const Totals& totals) {
  return std::reduce(totals.wire_bytes_by_cause.begin(), totals.wire_bytes_by_cause.end());
}

std::uint64_t saved_bytes(const Totals& totals) {
  std::uint64_t sum = 0;
  for (std::size_t i = 0; i < kSavingCount; ++i)
    sum += totals.savings[static_cast<transport::Saving>(i)];
  return sum;
}

std::uint64_t overhead_bytes(const Totals& totals) {
  return totals.wire_bytes_by_cause[index_of(Cause::headers)] +
         totals.wire_bytes_by_cause[index_of(Cause::resent)];
}

Totals operator-(Totals later, const Totals& earlier) {
  later.sent_bytes -= earlier.sent_bytes;
  later.received_bytes -= earlier.received_bytes;
  later.received_wire_bytes -= earlier.received_wire_bytes;
  for (std::size_t i = 0; i < kCauseCount; ++i)
    later.wire_bytes_by_cause[i] -= earlier.wire_bytes_by_cause[i];
  for (std::size_t i = 0; i < kSavingCount; ++i) {
    const auto saving = static_cast<transport::Saving>(i);
    later.savings[saving] -= earlier.savings[saving];
  }
  return later;
}

Totals RecentTraffic::update(const Totals& totals) {
  constexpr std::size_t kMaxUpdates = 600;
  // Barriers and the like, as during a long evaluation, do not push the steps out.
  constexpr std::uint64_t kMinBytes = 100'000;
  if (message_bytes(totals) >= message_bytes(earlier_.back()) + kMinBytes)
    earlier_.push_back(totals);
  while (earlier_.size() > kMaxUpdates ||
         (earlier_.size() > 1 && 2 * message_bytes(earlier_[1]) <= message_bytes(totals)))
    earlier_.pop_front();
  return totals - earlier_.front();
}

}  // namespace gradwire::nccl
