#include "training/host/lossy_means.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/protocol/topology.h"
#include "lossy/codec/elements.h"
#include "methods/shared_state.h"
#include "methods/warm_up.h"
#include "training/elements.h"

namespace gradwire::training::host {
namespace {

/// A sparsifier's warm-up must not send more than an uncompressed all-reduce would.
void limit_warm_up_to_plain(LossyState& state, const Layout& layout, unsigned parties) {
  if (parties == 1) return;
  const auto width = [](const Bucket& bucket) { return element_size(bucket.dtype); };
  const auto bits = static_cast<double>(8 * width(std::ranges::min(layout.buckets(), {}, width)));
  lossy::limit_warm_up(state, 2 * bits * (parties - 1) / parties);
}

constexpr std::uint32_t kSpikeFlag = 1;
constexpr std::uint32_t kOverflowFlag = 2;
constexpr std::uint32_t kScaleFlag = 4;

training::LoopOptions loop_options(const TrainingSpec& spec, const Layout& layout,
                                   std::span<const std::size_t> parameters) {
  LoopOptions options{.has_state = spec.has_state};
  for (const std::size_t p : parameters)
    options.trained_elements += layout.bytes_of(p) / element_size(layout.parameters()[p].dtype);
  return options;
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

LossyMeans::LossyMeans(const TrainingSpec& spec, const Layout& layout, LocalGroup group,
                       Advice& advice)
    : layout_(&layout),
      group_(std::move(group)),
      parameters_(lossy_parameters(layout)),
      state_(spec.text, group_.node(), group_.node_count()),
      loop_(state_, tensors_of(layout, parameters_), loop_options(spec, layout, parameters_),
            advice),
      observer_(layout, parameters_, loop_),
      has_state_(spec.has_state) {
  if (group_.coders.size() != parameters_.size()) {
    fail(ErrorKind::invalid_argument, "coders: {} given for {} tensors", group_.coders.size(),
         parameters_.size());
  }
  limit_warm_up_to_plain(state_, layout, group_.node_count());
  for (std::size_t b = 0; b < layout.buckets().size(); ++b) {
    const Bucket& bucket = layout.buckets()[b];
    if (!lossy::is_lossy_dtype(bucket.dtype)) continue;
    Coded& coded = buckets_[b];
    coded.group = group_;
    coded.group.coders.clear();
    for (const std::size_t p : bucket.parameters) {
      coded.tensors.push_back(observer_.tensor_of(p).value_or(0));
      coded.group.coders.push_back(group_.coders[coded.tensors.back()]);
    }
    set_dtype(b, bucket.dtype);
  }
}

void LossyMeans::set_dtype(std::size_t index, DType dtype) {
  Coded& coded = buckets_.at(index);
  if (coded.bucket && coded.dtype == dtype) return;
  coded.dtype = dtype;
  coded.bucket.emplace(state_, static_cast<std::uint32_t>(index), dtype,
                       tensors_of(*layout_, layout_->buckets()[index].parameters), coded.group);
}

// --- a step ------------------------------------------------------------------------------------

void LossyMeans::begin_step(std::optional<double> loss_scale) {
  has_passed_nan_ = false;
  pass_ = observer_.begin_pass(loss_scale);
}

Elements LossyMeans::values_of(std::size_t index, std::span<std::uint8_t> buffer) {
  const Bucket& bucket = layout_->buckets()[index];
  Coded& coded = buckets_.at(index);
  if (coded.dtype == bucket.dtype) return {.dtype = coded.dtype, .bytes = bucket.part_of(buffer)};
  coded.widened.resize(bucket.bytes / element_size(bucket.dtype) * sizeof(float));
  return {.dtype = coded.dtype, .bytes = coded.widened};
}

double LossyMeans::norm_in(Elements values, const Bucket& bucket, std::size_t parameter) const {
  const std::size_t widening = element_size(values.dtype) / element_size(bucket.dtype);
  const std::size_t offset = layout_->offset(parameter) - bucket.offset;
  return norm_of(values.bytes.subspan(widening * offset, widening * layout_->bytes_of(parameter)),
                 values.dtype);
}

void LossyMeans::check_finite(const Bucket& bucket, std::size_t parameter, Elements values) const {
  const ParameterInfo& info = layout_->parameters()[parameter];
  const lossy::LossyMethod& method = exchange::LossyParameters::of(state_).methods.of(info.name);
  const lossy::Pipeline& pipeline = method.pipeline();
  const bool is_sent_as_it_is =
      method.is_exempt(info.shape) || pipeline.is_dense_step(state_.step());
  if (!is_sent_as_it_is || pipeline.non_finite == lossy::NonFinite::pass) return;
  if (!std::isfinite(norm_in(values, bucket, parameter)))
    fail(ErrorKind::invalid_argument, "{}: the gradient is not finite", info.name);
}

std::span<std::uint8_t> LossyMeans::begin_bucket(std::size_t index, std::span<std::uint8_t> buffer,
                                                 std::span<const std::uint8_t> is_used,
                                                 const Weighting& weighting) {
  const Bucket& bucket = layout_->buckets()[index];
  set_dtype(index, pass_.coded_dtype(bucket.dtype, !weighting.is_even));
  const Elements values = values_of(index, buffer);
  pass_.prepare({.dtype = bucket.dtype, .bytes = bucket.part_of(buffer)}, observer_.carried(bucket),
                values, weighting.factor);
  for (const std::size_t p : bucket.parameters)
    if (!pass_.loss_scale()) check_finite(bucket, p, values);
  begin_tensors(index, is_used);
  return values.bytes;
}

void LossyMeans::begin_tensors(std::size_t index, std::span<const std::uint8_t> is_used) {
  const Numbers& tensors = buckets_.at(index).tensors;
  Numbers idle;  // It may turn out that no rank has used them.
  for (const std::size_t t : tensors)
    if (is_used[parameters_[t]] == 0) idle.push_back(t);
  loop_.begin_bucket(tensors, idle);
}

const LossyBucket& LossyMeans::begin_on_device(std::size_t index,
                                               std::span<const std::uint8_t> is_used) {
  set_dtype(index, pass_.coded_dtype(layout_->buckets()[index].dtype));
  begin_tensors(index, is_used);
  return bucket(index);
}

void LossyMeans::end_on_device(std::size_t index, std::span<const double> norms, bool overflows) {
  const Numbers& tensors = buckets_.at(index).tensors;
  Norms means;
  for (std::size_t i = 0; i < norms.size(); ++i) means.emplace_back(tensors[i], norms[i]);
  loop_.end_bucket(tensors, means, layout_->buckets()[index].dtype);
  if (overflows) pass_.note_overflow();
}

std::uint32_t LossyMeans::findings() const {
  const Vote own = loop_.vote(/*compares_runs=*/false);
  return (own[kSpikeVote] == kIncomingSpike ? kSpikeFlag : 0) |
         (pass_.overflows() ? kOverflowFlag : 0) | (own[kConfirmingVote] != 0 ? kScaleFlag : 0);
}

void LossyMeans::end_bucket(std::size_t index, std::span<std::uint8_t> buffer, double factor) {
  const Bucket& bucket = layout_->buckets()[index];
  Coded& coded = buckets_.at(index);
  const Elements means = values_of(index, buffer);
  // Residuals of other steps must not be multiplied.
  if (!has_state_) weigh_elements(factor, means.dtype, means.bytes);
  // The bucket's own norms are rounded differently on the ranks that have coded a tensor.
  Norms norms;
  for (const std::size_t t : has_state_ ? coded.tensors : Numbers())
    has_passed_nan_ |=
        !std::isfinite(norms.emplace_back(t, norm_in(means, bucket, parameters_[t])).second);
  loop_.end_bucket(coded.tensors, norms, bucket.dtype);
  pass_.restore(means, observer_.carried(bucket),
                {.dtype = bucket.dtype, .bytes = bucket.part_of(buffer)});
  coded.widened = Bytes();
}

std::optional<Error> LossyMeans::commit(std::uint32_t findings, const std::vector<bool>& is_used,
                                        std::span<std::uint8_t> buffer) {
  // All ranks have the same means, so the other numbers of their votes are equal.
  Vote vote = loop_.vote(/*compares_runs=*/false);
  if ((findings & kSpikeFlag) != 0) vote[kSpikeVote] = kIncomingSpike;
  vote[kConfirmingVote] = (findings & kScaleFlag) != 0 ? 1 : 0;
  if (const std::string refusal = refusal_of(vote); !refusal.empty()) {
    fail_step(vote);
    return Error(ErrorKind::invalid_argument, refusal);
  }
  if ((findings & kOverflowFlag) != 0) pass_.note_overflow();
  PassEnd end{.vote = std::move(vote), .overflows = pass_.overflows()};
  for (std::size_t t = 0; t < parameters_.size() && !end.overflows; ++t)
    if (!is_used[parameters_[t]]) end.unused.push_back(t);
  loop_.end_pass(end);
  for (const auto& [index, coded] : buckets_) {
    const Bucket& bucket = layout_->buckets()[index];
    if (end.overflows && !buffer.empty()) fill_elements(NAN, bucket.dtype, bucket.part_of(buffer));
  }
  observer_.end_pass(buffer, pass_.loss_scale().value_or(1));
  return std::nullopt;
}

void LossyMeans::fail_step(const Vote& vote) {
  loop_.end_pass({.vote = vote, .has_failed = true});
  observer_.forget_gradients();
  for (auto& [index, coded] : buckets_)
    if (coded.bucket) coded.bucket->reset();
}

// --- loaded states -----------------------------------------------------------------------------

std::string LossyMeans::describe() const {
  return formatted("the state of step {}\nthe local group {:016x}", state_.step(),
                   hash64(bytes_of(group_.coders), hash64(bytes_of(group_.nodes), group_.slices)));
}

void LossyMeans::check_same_run(
    const std::function<std::vector<std::uint64_t>(std::uint64_t)>& gather) {
  // The states of release 0.17 have no trace. What they share must still be equal on the ranks that
  // code the same tensors.
  std::vector hashes{hash64(state_.network())};
  for (const std::size_t p : parameters_)
    hashes.push_back(lossy::hash_shared_state(state_, layout_->parameters()[p].name));
  const std::vector<std::uint64_t> shared = gather(hash64(bytes_of(hashes)));
  const std::vector<std::uint64_t> traces = gather(loop_.save(nullptr)->history().trace);
  const exchange::Topology topology(group_.nodes, static_cast<unsigned>(group_.nodes.size()));
  std::map<unsigned, unsigned> first_at;
  for (unsigned rank = 0; rank < shared.size(); ++rank) {
    const unsigned first = first_at.try_emplace(topology.local_rank(rank), rank).first->second;
    if (shared[rank] == shared[first] && traces[rank] == traces[0]) continue;
    fail(ErrorKind::invalid_argument,
         "load: ranks {} and {} have states of different runs; load all from one checkpoint",
         traces[rank] == traces[0] ? first : 0, rank);
  }
}

}  // namespace gradwire::training::host
