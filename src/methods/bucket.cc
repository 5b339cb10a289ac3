// LossyBucket of gradwire/lossy.h.

#include <algorithm>
#include <cmath>
#include <deque>
#include <set>

#include "base/fail.h"
#include "base/hash.h"
#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "exchange/exact/pieces.h"
#include "exchange/exact/settings.h"
#include "exchange/lossy/clipping.h"
#include "exchange/lossy/local_group.h"
#include "methods/locked_exchange.h"
#include "methods/node_stages.h"
#include "methods/row_slice.h"
#include "methods/state.h"

namespace gradwire {

using exchange::BucketMember;
using exchange::LossyParameters;
using exchange::LossyPart;

namespace {

/// One collective of a bucket.
struct BucketRoute {
  std::vector<LossyPart> tensors;  ///< that this rank exchanges
  std::unique_ptr<exchange::LocalGroupBucket> local{};
  exchange::ExchangeFactory start{};
};

bool has_equal_nodes(const exchange::Topology& topology) {
  for (unsigned node = 1; node < topology.count(); ++node)
    if (topology.members(node).size() != topology.members(0).size()) return false;
  return true;
}

}  // namespace

struct LossyBucket::State {
  LossyParameters& shared;
  DType dtype;
  std::vector<std::uint64_t> sizes;  ///< by tensor
  std::uint64_t elements = 0;
  std::string agreement;  ///< but for the facts of a step
  exchange::Place place;  ///< of no step yet
  exchange::Roles roles;
  exchange::RoundBuckets rounds{};
  std::uint64_t generation = shared.generation;  ///< of the methods that planned the routes
  std::optional<exchange::Topology> topology{};  ///< of a local group
  unsigned group_rank = 0;
  bool is_summed = false;
  std::deque<exchange::TensorBuffer> buffers{};
  std::vector<BucketMember> members{};
  BucketRoute all{};
  std::vector<LossyPart> of_method{};    ///< those of `all` that are not LossyTensor::exact
  std::optional<BucketRoute> scatter{};  ///< planned at its first use
  std::optional<std::uint64_t> added{};  ///< elements that `add` has taken in this step
  std::vector<exchange::MeanRange> mean_ranges{};
  std::optional<exchange::MeanReader> reader{};
  std::shared_ptr<lossy::LoopMonitor::BucketToken> token =
      std::make_shared<lossy::LoopMonitor::BucketToken>();

  void plan() {
    if (!all.local || !all.tensors.empty())
      all.start = exchange::with_clipping(
          of_method, plan_with_copies(
                         shared, {.tensors = all.tensors, .dtype = dtype, .world = shared.world}));
    scatter.reset();
    rounds.clear();
    generation = shared.generation;
  }

  unsigned ranks() const noexcept { return topology ? topology->world() : shared.world; }

  bool can_scatter() const {
    const lossy::LossyMethod& method = shared.methods.base();
    if (shared.methods.has_rules() || !method.scatters()) return false;
    if (std::ranges::any_of(members, &BucketMember::is_slice)) return false;
    // A residual belongs to the tensor's coder, and a scatter would spread it over the node.
    return !topology || topology->count() == topology->world() ||
           (has_equal_nodes(*topology) && !method.pipeline().has_feedback());
  }

  BucketRoute plan_scatter() const {
    const std::uint64_t shard = elements / ranks();
    std::vector<std::uint64_t> firsts;
    for (unsigned party = 0; party < shared.world; ++party)
      firsts.push_back(shard * (topology ? topology->counterpart(group_rank, party) : party));
    BucketRoute route;
    for (const BucketMember& member : members) route.tensors.push_back(member.part);
    route.start = exchange::plan_scatter({route.tensors, dtype, shared.world}, firsts, shard);
    if (topology) {
      route.local =
          std::make_unique<exchange::LocalGroupBucket>(shard, dtype, *topology, group_rank);
    }
    return route;
  }

  bool codes(const BucketMember& member) const {
    return member.lane == (topology ? topology->local_rank(group_rank) : 0);
  }
  std::uint64_t own_elements() const noexcept {
    return all.tensors.empty() ? 0 : all.tensors.back().first + all.tensors.back().n;
  }
  lossy::CoderStep coder_step(const LossyStep& facts) const {
    exchange::check_keep(facts.keep);
    return {shared.step,
            facts.keep,
            {facts.learning_rate_ratio, facts.gradient_norm},
            facts.link_bytes_per_s};
  }

  void add_members(const std::vector<LossyTensor>& tensors, const LocalGroup& group);
  /// Points the buffers at the caller's memory, if there is any, and ends the step before.
  void begin_step(std::uint8_t* data, bool is_own_only);
  bool add(const LossyPart& range, lossy::Gradient gradient, const lossy::CoderStep& step,
           std::optional<float> loss_scale, lossy::CoderMemory& memory) const;
  std::unique_ptr<Exchange> start_in_place(bool scatters, std::span<std::uint8_t> data,
                                           std::uint32_t step, const LossyStep& facts);
  std::unique_ptr<Exchange> start(bool scatters, exchange::LocalGroupBucket::Step local,
                                  std::uint32_t step, const LossyStep& facts);
};

namespace {

constexpr std::uint32_t kBucketMagic = 0x314c5747;   // "GWL1"
constexpr std::uint32_t kScatterMagic = 0x53525747;  // "GWRS"

/// A number that stands for tensors: the lists themselves may be long.
/// In a local group, a rank may call the tensors of other coders exact, to keep no state for them.
std::uint64_t hash_of(const std::vector<LossyTensor>& tensors, bool has_group) {
  Bytes bytes;
  ByteWriter out(bytes);
  for (const LossyTensor& tensor : tensors) {
    out.varint(tensor.name.size());
    out.bytes(bytes_of(tensor.name));
    out.u8(tensor.exact && !has_group);
    out.varint(tensor.shape.size());
    for (const std::uint64_t dim : tensor.shape) out.u64(dim);
  }
  return hash64(bytes);
}

std::string agreement_of(const LossyParameters& shared, DType dtype,
                         const std::vector<LossyTensor>& tensors, bool has_group) {
  return formatted("method {}\n", shared.spec) + formatted("ranks {}\n", shared.world) +
         formatted("dtype {}\n", dtype_name(dtype)) +
         formatted("tensors {}, hash {:016x}\n", tensors.size(), hash_of(tensors, has_group));
}

/// The line of a state that has resumed one of an earlier release, and otherwise nothing.
std::string earlier_defaults(const lossy::MethodRules& methods) {
  if (methods.defaults() == lossy::Defaults::tuned) return {};
  if (methods.defaults() == lossy::Defaults::plain) return "defaults of 0.1.0\n";
  return formatted("defaults of 0.2 to 0.17 for {}\n", methods.canonical());
}

std::uint64_t seed_of(const std::string& agreement) {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(kBucketMagic);
  out.bytes(bytes_of(agreement));
  return hash64(bytes);
}

std::uint64_t count_elements(const std::vector<LossyTensor>& tensors) {
  std::vector<BucketTensor> plain;
  for (const LossyTensor& tensor : tensors) plain.push_back({tensor.shape});
  return exchange::count_elements(plain);
}

/// A view of a gradient over its loss scale, rounded to `dtype`. There is none if a value is then
/// not finite, or if multiplying in f32 could give other bits.
std::optional<lossy::Gradient> unscaled_view(lossy::Gradient gradient, DType dtype,
                                             float loss_scale) {
  int exponent = 0;
  gradient.scale = 1 / loss_scale;
  const bool is_power_of_two = std::frexp(loss_scale, &exponent) == 0.5F;
  const bool is_rounded = dtype != DType::f32 && (gradient.dtype != dtype || loss_scale != 1);
  if (!is_power_of_two || !std::isnormal(gradient.scale) || is_rounded) return std::nullopt;
  const double squares = squared_norm(gradient);
  gradient.squares = squares;
  return std::isfinite(squares) ? std::optional(gradient) : std::nullopt;
}

exchange::Topology topology_of(const LocalGroup& group) {
  if (group.rank >= group.nodes.size()) {
    fail(ErrorKind::invalid_argument, "nodes: {} given, and none for rank {}", group.nodes.size(),
         group.rank);
  }
  return {group.nodes, static_cast<unsigned>(group.nodes.size())};
}

void check_group(const LossyParameters& shared, const LocalGroup& group,
                 const exchange::Topology& topology, const std::vector<LossyTensor>& tensors) {
  exchange::check_rank(group.rank, topology.world());
  if (shared.rank != topology.node_of(group.rank) || shared.world != topology.count()) {
    fail(ErrorKind::invalid_argument, "state: of node {} of {}, but this is node {} of {}",
         shared.rank, shared.world, topology.node_of(group.rank), topology.count());
  }
  if (group.coders.size() != tensors.size())
    fail(ErrorKind::invalid_argument, "coders: {} given for {} tensors", group.coders.size(),
         tensors.size());
  const std::size_t allowed = shared.methods.base().spans_model() ? 1 : topology.smallest_node();
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (group.coders[i] != LocalGroup::kSliced && group.coders[i] >= allowed) {
      fail(ErrorKind::invalid_argument, "coders: {} given for '{}', 0 to {} allowed",
           group.coders[i], tensors[i].name, allowed - 1);
    }
    if (group.coders[i] == LocalGroup::kSliced &&
        (group.slices > allowed || !shared.can_slice(tensors[i], group.slices))) {
      fail(ErrorKind::invalid_argument, "coders: '{}' cannot be cut into {} slices under {}",
           tensors[i].name, group.slices, shared.spec);
    }
  }
}

}  // namespace

unsigned LocalGroup::node() const { return topology_of(*this).node_of(rank); }
unsigned LocalGroup::node_count() const { return topology_of(*this).count(); }

void LossyBucket::State::add_members(const std::vector<LossyTensor>& tensors,
                                     const LocalGroup& group) {
  std::set<std::string_view> names;
  std::uint64_t first = 0;
  for (std::size_t t = 0; t < tensors.size(); ++t) {
    LossyTensor tensor = tensors[t];
    if (!names.insert(tensors[t].name).second)
      fail(ErrorKind::invalid_argument, "tensors: the name '{}' is given twice", tensor.name);
    const std::uint64_t total = sizes.emplace_back(exchange::element_count({tensor.shape}));
    const std::uint32_t lane = topology ? group.coders[t] : 0;
    const bool is_sliced = lane == LocalGroup::kSliced;
    const std::uint64_t rows = is_sliced ? tensor.shape.front() : 1;
    const unsigned slices = is_sliced ? group.slices : 1;
    for (unsigned i = 0; i < slices && total > 0; ++i) {
      const lossy::RowSlice own(rows, i, slices);
      const std::uint64_t n = own.count * (total / rows);
      BucketMember& member = members.emplace_back(BucketMember{
          .part = {.buffer = &buffers.emplace_back(dtype, n), .first = first, .n = n},
          .tensor = t,
          .offset = own.first * (total / rows),
          .lane = is_sliced ? i : lane,
          .is_slice = is_sliced,
      });
      first += n;
      if (is_sliced && !codes(member)) continue;
      if (is_sliced) tensor.shape.front() = own.count;
      member.part.coder = &shared.coder(tensor);
      member.part.coder->set_slice({.first = member.offset, .total = total});
      if (!codes(member)) continue;
      append_part(all.tensors, member.part);
      if (!tensor.exact) of_method.push_back(all.tensors.back());
    }
    // A rank without a slice still knows the tensor, as it does those of other coders.
    if (is_sliced && topology->local_rank(group_rank) >= slices) shared.coder(tensor);
  }
}

LossyBucket::LossyBucket(LossyState& state, std::uint32_t index, DType dtype,
                         std::vector<LossyTensor> tensors)
    : LossyBucket(state, index, dtype, std::move(tensors), {}) {}

LossyBucket::LossyBucket(LossyState& state, std::uint32_t index, DType dtype,
                         std::vector<LossyTensor> tensors, const LocalGroup& group) {
  lossy::check_lossy_dtype(dtype);
  LossyParameters& shared = *state.state_;
  const std::scoped_lock lock(shared.mutex);
  const std::uint64_t elements = count_elements(tensors);
  std::string agreement = agreement_of(shared, dtype, tensors, !group.nodes.empty());
  if (!group.nodes.empty()) {
    const std::uint64_t seed = hash64(bytes_of(group.nodes), group.slices);
    agreement += formatted("local group {:016x}\n", hash64(bytes_of(group.coders), seed));
  }
  state_.reset(new State{shared,
                         dtype,
                         {},
                         elements,
                         agreement,
                         {.bucket = index, .agreement = seed_of(agreement)},
                         exchange::Roles({}, shared.world)});
  State& s = *state_;
  if (!group.nodes.empty()) {
    s.topology.emplace(group.nodes, static_cast<unsigned>(group.nodes.size()));
    s.group_rank = group.rank;
    s.is_summed = group.is_summed;
    check_group(shared, group, *s.topology, tensors);
  }
  s.add_members(tensors, group);
  if (s.topology) {
    s.all.local =
        std::make_unique<exchange::LocalGroupBucket>(s.members, dtype, *s.topology, group.rank);
  }
  s.plan();
}
LossyBucket::~LossyBucket() = default;
LossyBucket::LossyBucket(LossyBucket&&) noexcept = default;
LossyBucket& LossyBucket::operator=(LossyBucket&&) noexcept = default;

std::uint64_t LossyBucket::bytes() const noexcept {
  return state_->elements * element_size(state_->dtype);
}

unsigned LossyBucket::rank() const noexcept { return state_->shared.rank; }
unsigned LossyBucket::world() const noexcept { return state_->shared.world; }
unsigned LossyBucket::group_rank() const noexcept {
  return state_->topology ? state_->group_rank : rank();
}
unsigned LossyBucket::group_world() const noexcept { return state_->ranks(); }

std::string LossyBucket::agreement(const LossyStep& facts) const {
  const std::scoped_lock lock(state_->shared.mutex);
  const std::string keep = facts.keep ? formatted("{}", *facts.keep) : "as the method says";
  return state_->agreement + earlier_defaults(state_->shared.methods) +
         formatted("step {}\n", state_->shared.step) + formatted("keep {}\n", keep) +
         decisions().value_or("");
}

std::optional<std::string> LossyBucket::decisions() const {
  const std::scoped_lock lock(state_->shared.mutex);
  const std::optional<exchange::Topology>& topology = state_->topology;
  if (topology && topology->local_rank(state_->group_rank) != 0) return std::nullopt;
  return state_->shared.methods.base().agreement();
}

void LossyBucket::reset() {
  state_->rounds.clear();
  state_->added.reset();
}

std::unique_ptr<Exchange> LossyBucket::reduce(std::span<std::uint8_t> data, std::uint32_t step,
                                              const LossyStep& facts) {
  const std::scoped_lock lock(state_->shared.mutex);
  return state_->start_in_place(false, data, step, facts);
}

std::unique_ptr<Exchange> LossyBucket::reduce_scatter(std::span<std::uint8_t> data,
                                                      std::uint32_t step, const LossyStep& facts) {
  const std::scoped_lock lock(state_->shared.mutex);
  State& s = *state_;
  if (!s.shared.methods.base().supports(lossy::Use::reduce_scatter))
    fail(ErrorKind::invalid_argument, "reduce_scatter: {} gives each rank a different mean",
         s.shared.spec);
  if (s.elements % s.ranks() != 0)
    fail(ErrorKind::invalid_argument,
         "reduce_scatter: {} elements are not {} equal shards; pad the bucket with a tensor",
         s.elements, s.ranks());
  if (s.is_summed)
    fail(ErrorKind::invalid_argument, "reduce_scatter: the local group must not be is_summed");
  return s.start_in_place(true, data, step, facts);
}

const exchange::Topology* exchange::NodeStages::topology_of(const LossyBucket& bucket) {
  const LossyBucket::State& s = *bucket.state_;
  return s.topology && !s.is_summed ? &*s.topology : nullptr;
}

std::span<const BucketMember> exchange::NodeStages::members_of(const LossyBucket& bucket) {
  return bucket.state_->members;
}

DType exchange::NodeStages::dtype_of(const LossyBucket& bucket) { return bucket.state_->dtype; }

std::unique_ptr<Exchange> exchange::NodeStages::reduce_sums(LossyBucket& bucket,
                                                            std::span<std::uint8_t> data,
                                                            std::uint32_t step,
                                                            const LossyStep& facts) {
  LossyBucket::State& s = *bucket.state_;
  const std::scoped_lock lock(s.shared.mutex);
  exchange::check_keep(facts.keep);
  s.begin_step(data.data(), false);
  return s.start(false, {}, step, facts);
}

std::vector<double> LossyBucket::mean_norms() {
  std::vector<double> norms(state_->sizes.size());
  for (const BucketMember& member : state_->members)
    if (!state_->is_summed || state_->codes(member))
      norms[member.tensor] += member.part.buffer->squared_norm();
  for (double& norm : norms) norm = std::sqrt(norm);
  return norms;
}

void LossyBucket::State::begin_step(std::uint8_t* data, bool is_own_only) {
  const std::size_t width = element_size(dtype);
  added.reset();
  reader.reset();
  mean_ranges.clear();
  for (const BucketMember& member : members) {
    const bool is_there = data != nullptr && !is_own_only;
    member.part.buffer->reset(is_there ? data + member.part.first * width : nullptr);
    if (member.part.coder == nullptr) continue;
    member.part.coder->commit();
    member.part.buffer->set_factor(member.part.coder->mean_factor());
    member.part.buffer->set_exact_norm(member.part.coder->pipeline().selects_exactly());
  }
  if (data == nullptr || !is_own_only) return;
  for (const LossyPart& part : all.tensors) part.buffer->reset(data + part.first * width);
}

std::unique_ptr<Exchange> LossyBucket::State::start_in_place(bool scatters,
                                                             std::span<std::uint8_t> data,
                                                             std::uint32_t step,
                                                             const LossyStep& facts) {
  const std::uint64_t bytes = (is_summed ? own_elements() : elements) * element_size(dtype);
  if (data.size() != bytes)
    fail(ErrorKind::invalid_argument, "data: {} bytes given, the bucket has {}", data.size(),
         bytes);
  exchange::check_keep(facts.keep);
  begin_step(data.data(), is_summed);
  return start(scatters, {.data = data.first(is_summed ? 0 : bytes), .shards = {}}, step, facts);
}

std::unique_ptr<Exchange> LossyBucket::State::start(bool scatters,
                                                    exchange::LocalGroupBucket::Step local,
                                                    std::uint32_t step, const LossyStep& facts) {
  if (elements == 0) return std::make_unique<exchange::Flows>();
  if (generation != shared.generation) plan();
  scatters = scatters && can_scatter();
  if (scatters && !scatter) scatter = plan_scatter();
  const BucketRoute& route = scatters && scatter ? *scatter : all;
  // With a `keep` that changes in every step, the buckets of past rounds would pile up.
  constexpr std::size_t kMaxRoundBuckets = 64;
  if (rounds.size() > kMaxRoundBuckets) rounds.clear();
  exchange::Place now = place;
  if (shared.methods.defaults() == lossy::Defaults::plain) now.agreement = ~now.agreement;
  if (shared.methods.defaults() == lossy::Defaults::until_0_17)
    now.agreement ^= hash64(bytes_of(shared.methods.canonical()));
  if (scatters) now.agreement ^= kScatterMagic;
  now.step = step;
  const exchange::LossyCall call{
      route.tensors, shared.team, shared.team.memory(), dtype, coder_step(facts),
      now,           shared.rank, shared.world,         roles, rounds};
  for (const LossyPart& part : route.tensors)
    if (!part.coder->is_exact())
      shared.values_in_step += call.is_exact(part) ? part.n : part.coder->asked(call.step);
  shared.loop.note_exchange(route.tensors);
  for (const BucketMember& member : members)
    if (member.part.coder != nullptr)
      shared.loop.note_bucket(*member.part.coder, token, place.bucket);
  return exchange::with_lock(
      route.local ? route.local->start(std::move(local), call, route.start) : route.start(call),
      shared.mutex);
}

bool LossyBucket::State::add(const LossyPart& range, lossy::Gradient gradient,
                             const lossy::CoderStep& step, std::optional<float> loss_scale,
                             lossy::CoderMemory& memory) const {
  const std::size_t first = range.begin.value_or(0);
  // A policy looks at the gradient itself before it chooses a tensor's method.
  const bool is_added = !range.coder->is_dense(step.step) &&
                        range.coder->pipeline().adds_in_pieces() &&
                        !shared.methods.base().spans_model();
  std::atomic<bool> is_finite = true;
  const auto unscaled =
      is_added && loss_scale ? unscaled_view(gradient, dtype, *loss_scale) : std::nullopt;
  if (unscaled) {
    gradient = *unscaled;
  } else if (loss_scale || gradient.dtype != dtype) {
    const std::size_t width = element_size(dtype);
    memory.encoded.resize(range.n * width);
    lossy::for_each_block(0, range.n, [&](std::size_t at, std::span<float> block) {
      lossy::to_floats(range_of(gradient, at, block.size()).bytes, gradient.dtype, block);
      simd::dispatch([block, divisor = loss_scale.value_or(1)] {
        for (float& value : block) value /= divisor;
      });
      if (loss_scale && !all_finite(block)) {
        is_finite = false;
        std::ranges::fill(block, 0.0F);
      }
      lossy::from_floats(block, dtype,
                         std::span(memory.encoded).subspan(at * width, block.size() * width));
    });
    gradient = {.dtype = dtype, .bytes = memory.encoded};
  }
  if (!is_added) {
    std::copy_n(gradient.bytes.data(), gradient.bytes.size(),
                range.buffer->elements(first, range.n).data());
    return is_finite;
  }
  range.buffer->set_input(exchange::TensorBuffer::Input::added);
  try {
    range.coder->add(gradient, first, step);
  } catch (const Error&) {
    range.buffer->set_error(std::current_exception());
  }
  return is_finite;
}

bool LossyBucket::add(DType dtype, std::span<const std::uint8_t> elements, const LossyStep& facts,
                      std::optional<float> loss_scale) {
  const std::scoped_lock lock(state_->shared.mutex);
  State& s = *state_;
  lossy::check_lossy_dtype(dtype);
  const lossy::CoderStep step = s.coder_step(facts);
  const lossy::Gradient gradient{.dtype = dtype, .bytes = elements};
  const std::uint64_t first = s.added.value_or(0), last = first + size_of(gradient);
  if (s.topology && !s.is_summed)
    fail(ErrorKind::invalid_argument, "add: the local group must be is_summed");
  if (last > s.own_elements() || elements.size() % element_size(dtype) != 0)
    fail(ErrorKind::invalid_argument, "add: {} bytes of {} after {} elements, the bucket has {}",
         elements.size(), dtype_name(dtype), first, s.own_elements());
  if (loss_scale && !(*loss_scale > 0 && std::isfinite(*loss_scale)))
    fail(ErrorKind::invalid_argument, "add: cannot divide by a loss scale of {}", *loss_scale);
  if (!s.added) s.begin_step(nullptr, false);
  s.added = last;
  std::vector<LossyPart> ranges;
  std::vector<std::uint64_t> sizes;
  for (const LossyPart& tensor : s.all.tensors) {
    const std::uint64_t begin = std::max(first, tensor.first);
    const std::uint64_t end = std::min(last, tensor.first + tensor.n);
    if (begin >= end) continue;
    ranges.push_back(range_of(tensor, begin - tensor.first, sizes.emplace_back(end - begin)));
  }
  std::atomic<bool> is_finite = true;
  s.shared.team.run(sizes, [&](std::size_t i, std::size_t /*worker*/, lossy::CoderMemory& memory) {
    const lossy::Gradient own = range_of(gradient, ranges[i].first - first, ranges[i].n);
    if (!s.add(ranges[i], own, step, loss_scale, memory)) is_finite = false;
  });
  return is_finite;
}

std::unique_ptr<Exchange> LossyBucket::reduce_added(std::uint32_t step, const LossyStep& facts,
                                                    std::span<const std::uint64_t> shards) {
  const std::scoped_lock lock(state_->shared.mutex);
  State& s = *state_;
  add(s.dtype, {}, facts);  // A rank that codes nothing of this bucket begins its step here.
  if (s.added != s.own_elements())
    fail(ErrorKind::invalid_argument, "reduce_added: {} of {} elements have been added",
         s.added.value_or(0), s.own_elements());
  if (!shards.empty() && shards.size() != s.sizes.size())
    fail(ErrorKind::invalid_argument, "shards: {} given for {} tensors", shards.size(),
         s.sizes.size());
  s.added.reset();
  if (shards.empty()) {
    for (const LossyPart& part : s.all.tensors)
      s.mean_ranges.push_back({.buffer = part.buffer, .last = part.n, .offset = part.first});
  } else {
    std::vector<std::uint64_t> offsets{0};
    for (std::size_t t = 0; t < shards.size(); ++t)
      offsets.push_back(offsets.back() + (shards[t] == 0 ? s.sizes[t] : shards[t]));
    for (const BucketMember& member : s.members) {
      const unsigned rank = s.topology ? s.group_rank : s.shared.rank;
      s.mean_ranges.push_back(shard_range(member, shards[member.tensor], rank));
      s.mean_ranges.back().offset += offsets[member.tensor];
    }
  }
  return s.start(false, {.data = {}, .shards = {shards.begin(), shards.end()}}, step, facts);
}

std::optional<MeanPiece> LossyBucket::take_mean(std::span<std::uint8_t> buffer) {
  const std::scoped_lock lock(state_->shared.mutex);
  State& s = *state_;
  if (!s.reader) s.reader.emplace(s.dtype, std::exchange(s.mean_ranges, {}));
  std::optional<MeanPiece> piece;
  s.shared.team.run(std::array<std::uint64_t, 1>{buffer.size()},
                    [&](std::size_t /*index*/, std::size_t /*worker*/,
                        lossy::CoderMemory& /*memory*/) { piece = s.reader->next(buffer); });
  if (!piece)
    for (exchange::TensorBuffer& done : s.buffers) done.reset(nullptr);
  return piece;
}

}  // namespace gradwire
