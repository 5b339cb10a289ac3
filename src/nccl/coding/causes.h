// Why bytes crossed the network. Each byte has exactly one cause, so the causes add up to the
// traffic. Where several apply, the one whose remedy would save most is chosen.
#pragma once

#include <optional>

#include "gradwire/dtype.h"
#include "nccl/history/statistics.h"
#include "transport/codec.h"

namespace gradwire::nccl {

/// The values below `fast_link` are those of history::Reason.
enum class Cause : std::uint8_t {  // NOLINT(readability-enum-initial-value,cert-int09-c)
  not_repeated = static_cast<std::uint8_t>(history::Reason::not_repeated),
  fast_link = history::kReasonNames.size(),
  incompressible,
  too_small,
  compression_off,
  history_off,
  new_f32,
  weights_in_f32,
  weights_in_f16,
  deltas,
  headers,  ///< These include references and constant blocks.
  resent,
};
inline constexpr std::size_t kCauseCount = static_cast<std::size_t>(Cause::resent) + 1;
static_assert(kCauseCount <= transport::PayloadTally::kSize);

constexpr Cause cause_of(history::Reason reason) { return static_cast<Cause>(reason); }
constexpr std::size_t index_of(Cause cause) { return static_cast<std::size_t>(cause); }
const char* name_of(Cause cause);

/// How a run of whole blocks was sent.
struct WholeBlocks {
  transport::SentAs sent_as = transport::SentAs::coded;
  std::optional<DType> dtype = std::nullopt;
  std::size_t bytes = 0;
  std::size_t payload_bytes = 0;
};

/// `miss` says why the history has not served one block of the run.
Cause cause_of_whole(Cause miss, const WholeBlocks& run);
Cause cause_of_delta(ByteSpan block, std::size_t delta_bytes);

}  // namespace gradwire::nccl
