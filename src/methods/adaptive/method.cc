#include "methods/adaptive/method.h"

#include <cmath>

#include "base/fail.h"

namespace gradwire::lossy {

std::string follow_step_time(std::span<TensorChoice> tensors, const StepTimes& times,
                             double target_s) {
  constexpr double kTolerance = 0.05;
  const double spare_s = target_s > 0 ? target_s - times.step_s : times.step_s / 4 - times.wait_s;
  if (times.exchange_s <= 0 || std::fabs(spare_s) <= kTolerance * times.step_s) return {};
  double bytes = 0;
  for (const TensorChoice& tensor : tensors) bytes += tensor.estimates[tensor.candidate].bytes;
  // Assumes that the whole exchange time is proportional to the bytes. Latency and coding make the
  // true slope smaller, so the step time approaches the target without overshooting.
  const double budget = bytes * std::clamp(1 + spare_s / times.exchange_s, 0.125, 4.0);
  if (choose_within(tensors, &Estimate::bytes, budget)) return {};
  bool was_smallest = true;
  for (TensorChoice& tensor : tensors) {
    const auto smallest = std::ranges::min_element(tensor.estimates, {}, &Estimate::bytes);
    was_smallest = was_smallest && smallest->bytes == tensor.estimates[tensor.candidate].bytes;
    tensor.candidate = static_cast<std::size_t>(smallest - tensor.estimates.begin());
  }
  if (!was_smallest) return {};
  return formatted(
      "the target is out of reach: at the strongest compression a step takes {:.1f} ms, of which "
      "{:.1f} ms wait for the network. Training continues at min_keep; set a higher target_ms to "
      "compress less",
      1e3 * times.step_s, 1e3 * times.wait_s);
}

MethodPtr make_adaptive(Spec& spec) {
  spec.describe("The least error that the current bandwidth allows within a target step time",
                "a policy, with error feedback",
                "reconstruction of bandwidth-adaptive compression");
  const double target_ms = spec.number("target_ms", "0", 0, 1e9,
                                       "step time; 0: wait for the network a quarter of a step");
  const double min_keep = spec.number("min_keep", "0.001", 1e-6, 0.5, "the sparsest top-k used");
  const Spec::Text delay =
      spec.text("delay", "compensate", "compensate, warn, ignore", "of the top-k candidates");
  PeriodicPolicy policy;
  policy.every = spec.integer("every", "4", 2, 1U << 30U, "steps between decisions");
  policy.first = 8;  // earlier steps include allocation and DDP's rebuilding of buckets
  policy.refresh = std::max<std::uint64_t>(200 / policy.every, 1);
  // Checkpoints hold indices into this list.
  for (const int levels : {127, 63, 31, 15, 7})
    policy.candidates.push_back(
        formatted("qsgd(levels={},rounding=nearest,feedback=true)", levels));
  policy.candidates.emplace_back("none");
  policy.candidates.emplace_back("cast(values=f16,feedback=true)");
  double keep = min_keep;
  while (keep <= 0.5) {
    policy.candidates.push_back(formatted("topk(keep={:.3g},values=f16,delay={})", keep, delay));
    keep *= 1.2;
  }
  policy.decide = [target_ms](std::span<TensorChoice> tensors, const StepTimes& times) {
    return follow_step_time(tensors, times, target_ms / 1e3);
  };
  return from_policy(policy);
}

}  // namespace gradwire::lossy
