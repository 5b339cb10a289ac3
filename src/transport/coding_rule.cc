#include "transport/coding_rule.h"

#include <algorithm>

namespace gradwire::transport {
namespace {

/// A core that encodes also decodes its peer's pieces, so coding counts as this many times the
/// measured time of encoding.
constexpr double kCostFactor = 2;
/// Coding overlaps with the transfer of earlier pieces and saves work in the kernel, so only this
/// share of its cost delays the transfer. The value is tuned with bench/nccl/rule.py.
constexpr double kExposedShare = 1.0 / 8;
/// One piece in this many is coded in any case, which keeps the measurements current.
constexpr unsigned kProbeInterval = 64;
constexpr double kSampleWeight = 1.0 / 8;

/// A thread that was descheduled reports a time that is far too long, so samples are capped.
void update_time(double& average, double sample) {
  average =
      average == 0 ? sample : average + kSampleWeight * (std::min(sample, 4 * average) - average);
}

}  // namespace

bool CodingRule::pays_with_wait(double wait_s_per_byte, double threads) {
  const double delay_s_per_byte = kExposedShare * kCostFactor * coding_s_per_byte_ / threads;
  return delay_s_per_byte <= saved_fraction_ * wait_s_per_byte || is_probe_due();
}

bool CodingRule::pays_at_rate(double link_bytes_per_s, std::size_t piece_bytes,
                              std::size_t bytes_ahead, double threads) {
  const auto bytes = static_cast<double>(piece_bytes);
  const double coding_s = kCostFactor * bytes * coding_s_per_byte_ / threads;
  const double link_s =
      (static_cast<double>(bytes_ahead) + saved_fraction_ * bytes) / link_bytes_per_s;
  return coding_s <= link_s || is_probe_due();
}

// A piece may turn out too small or a reference, so a probe stays due until one is recorded.
bool CodingRule::is_probe_due() { return ++skipped_in_a_row_ >= kProbeInterval; }

void CodingRule::record_coding(std::size_t piece_bytes, std::size_t payload_bytes, double seconds) {
  const auto bytes = static_cast<double>(piece_bytes);
  skipped_in_a_row_ = 0;
  const double saved = 1 - static_cast<double>(payload_bytes) / bytes;
  saved_fraction_ += (coding_s_per_byte_ == 0 ? 1 : kSampleWeight) * (saved - saved_fraction_);
  update_time(coding_s_per_byte_, seconds / bytes);
}

}  // namespace gradwire::transport
