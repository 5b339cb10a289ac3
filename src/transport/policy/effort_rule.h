// Decides which of a codec's coders may run on a piece.
//
// The first question is whether the link is slow enough for gradients to gain. If it is, each kind
// of data is judged by its own saving, so that one that compresses poorly does not stop the others.
// If it is not, deltas may still pay, because they save more.
#pragma once

#include "transport/policy/coding_rule.h"

namespace gradwire::transport {

class EffortRule {
 public:
  struct Conditions {
    double wait_s_per_byte = 0;       ///< WaitMeter::seconds_per_byte()
    double slow_wait_s_per_byte = 0;  ///< WaitMeter::slow_link_seconds_per_byte()
    double link_s_per_byte = 0;       ///< of all connections together
    double threads = 1;               ///< that can code at the same time
    bool is_cpu_bound = false;        ///< One of the two ends has no CPU time left.
  };

  explicit EffortRule(Compression setting) : setting_(setting), gradients_(setting) {}

  /// Sets the fields of `piece` that choose its coders.
  void plan(OutgoingPiece& piece, Conditions conditions);
  /// Learns from the result. Returns the latest decision for this piece's kind of data.
  CodingDecision record(const EncodedPiece& piece);

 private:
  Compression setting_;
  /// This rule measures all data, but assumes at least the saving of bf16 gradients.
  CodingRule gradients_;
  CodingDecision decision_;
  PerDataKind<CodingRule> kinds_;
  PerDataKind<CodingDecision> kind_decisions_;
  CodingRule deltas_;
  PerStrongCoder<StrongCodingRule> strong_;
};

}  // namespace gradwire::transport
