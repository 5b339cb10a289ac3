#include "transport/policy/coding_rule.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gradwire::transport {
namespace {

/// A core that encodes also decodes its peer's pieces, so coding counts as this many times the
/// measured time of encoding.
constexpr double kCostFactor = 2;
/// One piece in this many is coded in any case, which keeps the measurements current.
constexpr unsigned kProbeInterval = 64;
/// Below this saving, the data is the reason for not coding, and not the link. fp8 saves about 5%.
constexpr double kNegligibleSaving = 0.08;
constexpr double kSampleWeight = 1.0 / 8;
/// A thread that was descheduled reports a time that is far too long, so a sample counts as at most
/// this many times the estimate. Then even a quarter of such samples raise it by only a fifth.
constexpr double kSampleCap = 1.5;
/// The first piece takes several times too long, because its buffers and caches are cold. The cost
/// therefore starts as the lowest of this many samples.
constexpr unsigned kFirstSamples = 3;
/// Only encoding is timed. Decoding is assumed to add half of that time.
constexpr double kStrongCostFactor = 1.5;
/// This share of the time on the link is taken to be idle CPU time.
constexpr double kIdleShare = 0.5;
constexpr double kStrongSampleWeight = 1.0 / 16;

}  // namespace

CodingDecision CodingRule::decide(double wait_s_per_byte, double threads) {
  using enum CodingReason;
  if (setting_ != Compression::automatic)
    return {.codes = setting_ != Compression::never, .reason = setting};
  if (samples_ < kFirstSamples) return {.codes = true, .reason = unmeasured};
  const double delay_s_per_byte = kExposedShare * kCostFactor * coding_s_per_byte_ / threads;
  if (delay_s_per_byte <= saved_fraction_ * wait_s_per_byte)
    return {.codes = true, .reason = slow_link};
  // A piece may turn out too small or a reference, so a probe stays due until one is recorded.
  if (++skipped_in_a_row_ >= kProbeInterval) return {.codes = true, .reason = probe};
  return {
      .codes = false,
      .reason = saved_fraction_ < kNegligibleSaving ? incompressible : fast_link,
  };
}

void CodingRule::record_coding(std::size_t piece_bytes, std::size_t payload_bytes, double seconds) {
  const auto bytes = static_cast<double>(piece_bytes);
  skipped_in_a_row_ = 0;
  const double saved = 1 - static_cast<double>(payload_bytes) / bytes;
  const double cost = std::max(seconds, 1e-9) / bytes;  // A coarse clock may measure no time.
  if (samples_++ == 0) coding_s_per_byte_ = cost;
  if (samples_ <= kFirstSamples) {
    saved_fraction_ += (saved - saved_fraction_) / static_cast<double>(samples_);
    coding_s_per_byte_ = std::min(coding_s_per_byte_, cost);
    return;
  }
  saved_fraction_ += kSampleWeight * (saved - saved_fraction_);
  coding_s_per_byte_ +=
      kSampleWeight * (std::min(cost, kSampleCap * coding_s_per_byte_) - coding_s_per_byte_);
}

bool StrongCodingRule::decide(double wait_s_per_byte, double threads) {
  if (wait_s_per_byte == 0) return false;
  const double work_s = kStrongCostFactor * seconds_ / threads;
  const double idle_s = kIdleShare * output_bytes_ * wait_s_per_byte;
  const double delay_s = std::max(CodingRule::kExposedShare * work_s, work_s - idle_s);
  return delay_s <= saved_bytes_ * wait_s_per_byte || ++skipped_in_a_row_ >= kProbeInterval;
}

void StrongCodingRule::record(const CodingSample& sample) {
  // The first sample is left out, because its buffers and caches were cold.
  if (sample.input_bytes == 0 || samples_++ == 0) return;
  const double weight = std::pow(1 - kStrongSampleWeight, 1 + std::exchange(skipped_in_a_row_, 0));
  seconds_ = weight * seconds_ + sample.seconds;
  output_bytes_ = weight * output_bytes_ + static_cast<double>(sample.output_bytes);
  saved_bytes_ =
      weight * saved_bytes_ + static_cast<double>(sample.input_bytes - sample.output_bytes);
}

}  // namespace gradwire::transport
