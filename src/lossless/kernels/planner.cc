#include "lossless/kernels/planner.h"

#include <algorithm>

#include "lossless/kernels/estimate.h"
#include "stages/predict/conv/kernels_fit.h"

namespace gradwire::lossless {
namespace {

frame::TensorHeader kernel_header(const TensorView& tensor, std::uint64_t taps,
                                  const ScaledParameters& fractions) {
  frame::TensorHeader header = plain_header(tensor);
  header.pipeline = frame::Pipeline::kernels;
  header.chunk_elements = static_cast<std::uint32_t>(frame::kMaxChunkElements / taps * taps);
  // The symbols take the leading fraction bits, so the counts of significant bits start later.
  const unsigned taken = predict::kernel_fraction(tensor.dtype);
  KernelParameters& p = header.kernels;
  p.taps = taps;
  p.kept = std::max(fractions.kept, taken);
  p.counted = fractions.counted && tensor.dtype == DType::f32 && p.kept > taken;
  p.low_count = p.counted ? std::clamp(fractions.low_count, taken, p.kept) - taken : 0;
  return header;
}

}  // namespace

template <typename Word>
Candidate plan_kernels(const TensorView& tensor, const Sample<Word>& sample, std::uint64_t taps,
                       const ScaledParameters& fractions) {
  Plan plan;
  plan.header = kernel_header(tensor, taps, fractions);
  const predict::Taps fitted = fit_kernels<Word>(tensor, plan.header.kernels);
  KernelSample<Word> kernels(tensor.dtype, sample, plan.header.kernels, fitted);
  Candidate best;
  const auto improves = [&](unsigned effort) {
    plan.taps = predict::with_effort(fitted, effort);
    const std::uint64_t bits = estimate_kernels<Word>(kernels, plan);
    if (bits >= best.bits) return false;
    best = {.plan = plan, .bits = bits};
    return true;
  };
  // The size falls and then rises with the effort, and is usually least at 1.
  if (improves(1)) improves(improves(2) ? 3 : 0);
  return best;
}

template Candidate plan_kernels(const TensorView&, const Sample<std::uint16_t>&, std::uint64_t,
                                const ScaledParameters&);
template Candidate plan_kernels(const TensorView&, const Sample<std::uint32_t>&, std::uint64_t,
                                const ScaledParameters&);

}  // namespace gradwire::lossless
