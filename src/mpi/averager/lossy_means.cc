#include "mpi/averager/lossy_means.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "feedback/gradient.h"
#include "lossy/codec/elements.h"
#include "methods/state.h"
#include "methods/warm_up.h"

namespace gradwire::mpi {
namespace {

/// A sparsifier's warm-up must not send more than an uncompressed all-reduce would.
void limit_warm_up_to_plain(LossyState& state, const Layout& layout, unsigned parties) {
  if (parties == 1) return;
  const auto width = [](const Bucket& bucket) { return element_size(bucket.dtype); };
  const auto bits = static_cast<double>(8 * width(std::ranges::min(layout.buckets(), {}, width)));
  lossy::limit_warm_up(state, 2 * bits * (parties - 1) / parties);
}

}  // namespace

std::vector<std::size_t> lossy_parameters(const Layout& layout) {
  std::vector<std::size_t> numbers;
  for (std::size_t p = 0; p < layout.parameters().size(); ++p) {
    const ParameterInfo& parameter = layout.parameters()[p];
    if (parameter.is_trained && lossy::is_lossy_dtype(parameter.dtype)) numbers.push_back(p);
  }
  return numbers;
}

std::vector<LossyTensor> tensors_of(const Layout& layout, std::span<const std::size_t> parameters) {
  std::vector<LossyTensor> tensors;
  tensors.reserve(parameters.size());
  for (const std::size_t p : parameters)
    tensors.push_back({.name = layout.parameters()[p].name, .shape = layout.parameters()[p].shape});
  return tensors;
}

LossyMeans::LossyMeans(const std::string& spec, const Layout& layout, LocalGroup group)
    : layout_(&layout),
      group_(std::move(group)),
      parameters_(lossy_parameters(layout)),
      state_(spec, group_.node(), group_.node_count()) {
  if (group_.coders.size() != parameters_.size()) {
    fail(ErrorKind::invalid_argument, "coders: {} given for {} tensors", group_.coders.size(),
         parameters_.size());
  }
  limit_warm_up_to_plain(state_, layout, group_.node_count());
  for (std::size_t b = 0; b < layout.buckets().size(); ++b) {
    const Bucket& bucket = layout.buckets()[b];
    if (!lossy::is_lossy_dtype(bucket.dtype)) continue;
    LocalGroup own = group_;
    own.coders.clear();
    for (const std::size_t p : bucket.parameters)
      own.coders.push_back(
          group_.coders[std::ranges::lower_bound(parameters_, p) - parameters_.begin()]);
    buckets_.try_emplace(b, state_, static_cast<std::uint32_t>(b), bucket.dtype,
                         tensors_of(layout, bucket.parameters), own);
  }
}

LossyBucket* LossyMeans::bucket(std::size_t index) {
  const auto found = buckets_.find(index);
  return found != buckets_.end() ? &found->second : nullptr;
}

void LossyMeans::prepare(std::size_t parameter, const LossyAdjustment& adjustment,
                         std::span<const std::uint8_t> gradient) {
  const ParameterInfo& info = layout_->parameters()[parameter];
  state_.adjust(info.name, adjustment);
  const lossy::LossyMethod& method = exchange::LossyParameters::of(state_).methods.of(info.name);
  const lossy::Pipeline& pipeline = method.pipeline();
  const bool is_sent_as_it_is =
      method.is_exempt(info.shape) || pipeline.is_dense_step(state_.step());
  if (!is_sent_as_it_is || pipeline.non_finite == lossy::NonFinite::pass) return;
  if (!std::isfinite(feedback::squared_norm({.dtype = info.dtype, .bytes = gradient})))
    fail(ErrorKind::invalid_argument, "{}: the gradient is not finite", info.name);
}

std::vector<std::optional<LossyDelay>> LossyMeans::commit(const std::vector<bool>& is_used) {
  std::map<std::string, LossyDelay> by_name;
  for (const LossyDelay& delay : state_.delays()) by_name.emplace(delay.name, delay);
  std::vector<std::optional<LossyDelay>> delays(is_used.size());
  for (const std::size_t p : parameters_) {
    const std::string& name = layout_->parameters()[p].name;
    if (!is_used[p]) {
      state_.undo(name);
    } else if (const auto found = by_name.find(name); found != by_name.end()) {
      delays[p] = found->second;
    }
  }
  state_.end_step(/*applied=*/true);
  return delays;
}

void LossyMeans::discard() {
  state_.end_step(/*applied=*/false);
  for (auto& [index, bucket] : buckets_) bucket.reset();
}

}  // namespace gradwire::mpi
