#include "exchange/lossy/sparse_choice.h"

#include <numbers>

#include "base/numeric/portable_math.h"
#include "exchange/lossy/sparse_two_shot.h"

namespace gradwire::exchange {
namespace {

/// Of a tensor in a step. LossyStep::keep is left out: ranks that differ in it by mistake must
/// still run the same phases, in order to reach the error at the end of the step.
double expected_density(const LossyPart& part, std::uint64_t step) {
  constexpr double kWithoutKeep = 0.01;
  const lossy::Pipeline& pipeline = part.coder->pipeline();
  if (part.coder->is_dense(step)) return 1;
  if (!pipeline.keep) return kWithoutKeep;
  return static_cast<double>(pipeline.count_for(pipeline.keep_at(step), part.n)) /
         static_cast<double>(part.n);
}

/// Per element of the tensor, for the indices and values of a random selection.
double sparse_bits(double density, double value_bits) {
  if (density >= 1) return value_bits;
  const double nats =
      (-density * natural_log(density)) - ((1 - density) * natural_log(1 - density));
  return (nats / std::numbers::ln2) + (density * value_bits);
}

/// The fraction of a tensor that at least one rank selects. Ranks favor the same elements, which is
/// modeled as independent draws from a share density^(1/4) of the tensor. That is a little more
/// than the unions of top-k when training a CNN or a GPT on 8 and 32 ranks.
double union_density(double density, double world) {
  if (density >= 1) return 1;
  const double share = exponential(natural_log(density) / 4);
  return share * (1 - exponential(world * natural_log(1 - (density / share))));
}

bool two_shots_send_less(const LossyCall& call) {
  constexpr double kMeanBits = 32;
  constexpr double kBodyBits = 8 * 40;
  constexpr double kMessageBits = kBodyBits + (8 * (kEnvelope + kPieceHeader));
  // The second phase adds latency, which a small saving does not repay.
  constexpr double kLargestShare = 0.85;
  constexpr double kLeastSavedBits = 8 * 16384;
  const double world = call.world;
  double gather = 0;  // bits to one peer
  double two_shot = 2 * kMessageBits;
  for (const LossyPart& part : call.tensors) {
    const auto n = static_cast<double>(part.n);
    const double own = expected_density(part, call.step.step);
    const double any = union_density(own, world);
    const double value_bits = call.is_exact(part)
                                  ? 8 * static_cast<double>(element_size(call.dtype))
                                  : lossy::nominal_bits(part.coder->pipeline().values);
    gather += kBodyBits + (n * sparse_bits(own, value_bits));
    two_shot += n / world * (sparse_bits(own, kMeanBits) + sparse_bits(any, kMeanBits));
  }
  return two_shot < kLargestShare * gather && (world - 1) * (gather - two_shot) > kLeastSavedBits;
}

}  // namespace

ExchangeFactory plan_smaller_sparse(const LossyLayout& layout) {
  if (layout.world <= 2) return plan_gather(layout);
  return [gather = plan_gather(layout),
          two_shot = plan_sparse_two_shot(layout)](const LossyCall& call) {
    return two_shots_send_less(call) ? two_shot(call) : gather(call);
  };
}

}  // namespace gradwire::exchange
