#include "nccl/coding/causes.h"

#include "nccl/coding/content.h"

namespace gradwire::nccl {
namespace {

/// These follow the order of Cause, from `fast_link` on.
constexpr std::array kCauseNames{
    "fast_link",      "incompressible", "too_small", "compression_off", "history_off", "new_f32",
    "weights_in_f32", "weights_in_f16", "deltas",    "headers",         "resent",
};
static_assert(history::kReasonNames.size() + kCauseNames.size() == kCauseCount);

Cause cause_of_changed_weights(std::optional<DType> dtype, Cause otherwise) {
  if (dtype == DType::f32) return Cause::weights_in_f32;
  return dtype == DType::f16 ? Cause::weights_in_f16 : otherwise;
}

}  // namespace

const char* name_of(Cause cause) {
  const std::size_t reasons = history::kReasonNames.size();
  const std::size_t index = index_of(cause);
  return index < reasons ? history::kReasonNames.at(index) : kCauseNames.at(index - reasons);
}

Cause cause_of_whole(Cause miss, const WholeBlocks& run) {
  using history::Reason;
  using transport::SentAs;
  if (run.sent_as == SentAs::turned_off) return Cause::compression_off;
  if (miss == cause_of(Reason::deltas_too_slow) && run.sent_as == SentAs::faster_uncoded)
    return Cause::fast_link;
  const bool has_changed = miss == cause_of(Reason::changed_too_much);
  const bool is_new = miss == Cause::not_repeated || miss == cause_of(Reason::repeats_rarely);
  // The history would have saved more than compression.
  if (!is_new && !has_changed && miss != Cause::history_off) return miss;
  if (run.sent_as == SentAs::faster_uncoded) return Cause::fast_link;
  if (run.sent_as == SentAs::incompressible) return Cause::incompressible;
  if (run.sent_as == SentAs::too_small) return Cause::too_small;
  if (has_changed) return cause_of_changed_weights(run.dtype, miss);
  // Values with the precision of bf16 shrink to a third of their f32 size, in either type.
  const bool has_extra_bits = run.dtype == DType::f32 && 5 * run.payload_bytes > 2 * run.bytes;
  return is_new && has_extra_bits ? Cause::new_f32 : miss;
}

Cause cause_of_delta(ByteSpan block, std::size_t delta_bytes) {
  // Another type would save little on a smaller delta, so the guess is not worth its time.
  if (4 * delta_bytes < block.size()) return Cause::deltas;
  return cause_of_changed_weights(guess_dtype(block), Cause::deltas);
}

}  // namespace gradwire::nccl
