// Decides for each piece whether coding it makes the transfer shorter.
//
// On a slow link it does for every piece. On a link that is about as fast as the cores, coding
// shortens the link's queue until the rule leaves pieces as they are, so a share of them is coded.
#pragma once

#include <cstddef>

#include "transport/codec.h"
#include "transport/options.h"

namespace gradwire::transport {

enum class CodingReason : std::uint8_t {
  unmeasured,  ///< The cost of coding is not known yet.
  setting,
  slow_link,
  fast_link,
  incompressible,
  probe,  ///< An occasional piece is coded to keep the measurements current.
};

struct CodingDecision {
  bool codes = true;
  CodingReason reason = CodingReason::unmeasured;
};

class CodingRule {
 public:
  /// Coding overlaps with the transfer of earlier pieces and saves work in the kernel, so only this
  /// share of its cost delays the transfer. The value is tuned with bench/nccl/rule.py.
  static constexpr double kExposedShare = 1.0 / 8;

  CodingRule() = default;
  explicit CodingRule(Compression setting) : setting_(setting) {}

  /// Takes the wait that a WaitMeter has measured, and how many threads can code at the same time.
  CodingDecision decide(double wait_s_per_byte, double threads);

  /// Records that coding a piece took `seconds` and gave `payload_bytes`.
  void record_coding(std::size_t piece_bytes, std::size_t payload_bytes, double seconds);

 private:
  Compression setting_ = Compression::automatic;
  double coding_s_per_byte_ = 0;
  double saved_fraction_ = 0;
  std::uint64_t samples_ = 0, skipped_in_a_row_ = 0;
};

/// Decides whether a strong coder, run in addition to the usual one, makes the transfer shorter.
class StrongCodingRule {
 public:
  /// Takes a WaitMeter's value for slow links. While that is 0, the coder is not even probed.
  bool decide(double wait_s_per_byte, double threads);
  void record(const CodingSample& sample);

 private:
  // These sums forget the past with every piece, whether or not the coder was tried on it.
  double seconds_ = 0, saved_bytes_ = 0, output_bytes_ = 0;
  std::uint64_t samples_ = 0, skipped_in_a_row_ = 0;
};

}  // namespace gradwire::transport
