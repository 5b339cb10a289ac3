#include <limits>

#include <gtest/gtest.h>

#include "transport/link/rate_estimate.h"

namespace gradwire::transport {
namespace {

constexpr double kLinkRate = 125e6;
constexpr std::size_t kLargeOperation = 4'000'000;

LinkSample full_link_sample(std::uint64_t acknowledged_bytes, double bytes_per_s = kLinkRate) {
  return {
      .written_bytes = acknowledged_bytes,
      .max_bytes_per_s = bytes_per_s,
      .is_link_full = true,
  };
}

TEST(RateEstimate, IgnoresSlowStartIdleLinksStaleRatesAndOneBurst) {
  RateEstimate rate;
  std::uint64_t bytes = 0;
  for (int i = 0; i < 10; ++i) {
    rate.record({.written_bytes = bytes += kLargeOperation, .max_bytes_per_s = 1e6});
    rate.record(
        full_link_sample(bytes += kLargeOperation, std::numeric_limits<double>::infinity()));
    rate.record(full_link_sample(bytes += 1000, 1e6));
  }
  EXPECT_EQ(rate.seconds_per_byte(), RateEstimate::kMinSecondsPerByte);
  for (const double sample : {1e9, kLinkRate / 4, kLinkRate, kLinkRate / 2})
    rate.record(full_link_sample(bytes += kLargeOperation, sample));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

/// Delivers pieces of 128 kB, for which the kernel reports `bytes_per_s`.
void deliver(RateEstimate& rate, LinkSample& sample, int pieces, double bytes_per_s,
             double interval_s, std::size_t backlog_bytes) {
  sample.is_link_full = true;
  sample.max_bytes_per_s = bytes_per_s;
  sample.backlog_bytes = backlog_bytes;
  for (int i = 0; i < pieces; ++i) {
    sample.time_s += interval_s;
    sample.written_bytes += 128'000;
    rate.record(sample);
  }
}

TEST(RateEstimate, BurstsRaiseARateThatWasMeasuredBehindABacklogOnlyIfTheyAreSustained) {
  RateEstimate rate;
  LinkSample sample;
  deliver(rate, sample, 100, kLinkRate, 128e3 / kLinkRate, 1'000'000);
  deliver(rate, sample, 100, 10 * kLinkRate, 0.1, 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
  deliver(rate, sample, 100, 10 * kLinkRate, 128e3 / (10 * kLinkRate), 0);
  EXPECT_EQ(rate.seconds_per_byte(), 1 / (10 * kLinkRate));
}

TEST(RateEstimate, RisesWhileItIsReliedOnWithoutANewSample) {
  RateEstimate rate;
  for (std::uint64_t i = 1; i <= 2; ++i) rate.record(full_link_sample(i * kLargeOperation));
  rate.age(10);
  EXPECT_EQ(rate.seconds_per_byte(), 0.25 / kLinkRate);
  rate.record(full_link_sample(3 * kLargeOperation));
  EXPECT_EQ(rate.seconds_per_byte(), 1 / kLinkRate);
}

}  // namespace
}  // namespace gradwire::transport
