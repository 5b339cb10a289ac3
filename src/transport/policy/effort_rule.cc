#include "transport/policy/effort_rule.h"

#include <algorithm>

namespace gradwire::transport {
namespace {

/// The coder for sums saves less per CPU second than the usual one. It runs only if each thread has
/// this much time, as at 4 Gbit/s. Otherwise it would make other pieces go uncoded.
constexpr double kSumsSecondsPerByte = 2e-9;

}  // namespace

void EffortRule::plan(OutgoingPiece& piece, Conditions conditions) {
  // Where the CPU is the bottleneck, all the time of coding delays the transfer. It then has to be
  // shorter than the link's time for the bytes that it saves. On busy cores, a connection's own
  // estimate of that time is often missing or too short, so the measured wait on a slow link
  // counts.
  const double cpu_bound_wait =
      CodingRule::kExposedShare *
      std::max(conditions.link_s_per_byte, conditions.slow_wait_s_per_byte);
  if (conditions.is_cpu_bound)
    conditions.wait_s_per_byte = std::min(conditions.wait_s_per_byte, cpu_bound_wait);

  decision_ = gradients_.decide(conditions.wait_s_per_byte, conditions.threads);
  kind_decisions_.fill(decision_);
  if (setting_ == Compression::never) piece.effort = Effort::none;
  if (setting_ == Compression::max) piece.tries_strong = {.tensor = true, .delta = true};
  if (setting_ != Compression::automatic) return;

  if (decision_.reason == CodingReason::slow_link) {
    for (std::size_t kind = 0; kind < kDataKinds; ++kind) {
      const auto own = kinds_.at(kind).decide(conditions.wait_s_per_byte, conditions.threads);
      if (own.codes) continue;
      kind_decisions_.at(kind) = own;
      const bool is_poor = own.reason == CodingReason::incompressible;
      piece.uncoded_kinds.at(kind) = is_poor ? SentAs::incompressible : SentAs::faster_uncoded;
    }
  } else {
    if (!decision_.codes) piece.effort = Effort::low;
    piece.makes_deltas = deltas_.decide(cpu_bound_wait, conditions.threads).codes;
  }
  piece.codes_sums = conditions.wait_s_per_byte * conditions.threads >= kSumsSecondsPerByte;
  piece.tries_strong = {
      .tensor = strong_.tensor.decide(conditions.slow_wait_s_per_byte, conditions.threads),
      .delta = strong_.delta.decide(conditions.slow_wait_s_per_byte, conditions.threads),
  };
}

CodingDecision EffortRule::record(const EncodedPiece& piece) {
  if (const auto& [input, output, seconds] = piece.coding; input > 0) {
    gradients_.record_coding(input, std::min(output, 2 * input / 3), seconds);
    kinds_.at(piece.data_kind.value_or(0)).record_coding(input, output, seconds);
  }
  if (const auto& [input, output, seconds] = piece.delta_coding; input > 0)
    deltas_.record_coding(input, output, seconds);
  strong_.tensor.record(piece.strong_coding.tensor);
  strong_.delta.record(piece.strong_coding.delta);
  return piece.data_kind ? kind_decisions_.at(*piece.data_kind) : decision_;
}

}  // namespace gradwire::transport
