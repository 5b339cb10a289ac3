// LossyBucket of gradwire/lossy.h.

#include <algorithm>
#include <set>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/exact/pieces.h"
#include "exchange/exact/settings.h"
#include "exchange/lossy/local_group.h"
#include "methods/state.h"

namespace gradwire {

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
  exchange::LossyLayout layout;
  std::uint64_t elements = 0;
  std::string agreement;  ///< but for the facts of a step
  exchange::Place place;  ///< of no step yet
  exchange::Roles roles;
  exchange::RoundBuckets rounds{};
  std::uint64_t generation = shared.generation;  ///< of the methods that planned the routes
  std::optional<exchange::Topology> topology{};  ///< of a local group
  unsigned group_rank = 0;
  BucketRoute all{};
  std::optional<BucketRoute> scatter{};  ///< planned at its first use

  void plan() {
    if (!all.local || !all.tensors.empty())
      all.start = shared.methods.plan(
          {.tensors = all.tensors, .dtype = layout.dtype, .world = layout.world});
    scatter.reset();
    rounds.clear();
    generation = shared.generation;
  }

  unsigned ranks() const noexcept { return topology ? topology->world() : shared.world; }

  bool can_scatter() const {
    const lossy::LossyMethod& method = shared.methods.base();
    if (shared.methods.has_rules() || !method.scatters()) return false;
    // A residual belongs to the tensor's coder, and a scatter would spread it over the node.
    return !topology || topology->count() == topology->world() ||
           (has_equal_nodes(*topology) && !method.pipeline().has_feedback());
  }

  BucketRoute plan_scatter() const {
    const std::uint64_t shard = elements / ranks();
    std::vector<std::uint64_t> firsts;
    for (unsigned party = 0; party < shared.world; ++party)
      firsts.push_back(shard * (topology ? topology->counterpart(group_rank, party) : party));
    BucketRoute route{.tensors = layout.tensors};
    route.start = exchange::plan_scatter(layout, firsts, shard);
    if (topology) {
      route.local =
          std::make_unique<exchange::LocalGroupBucket>(shard, layout.dtype, *topology, group_rank);
    }
    return route;
  }

  std::unique_ptr<Exchange> start(bool scatters, std::span<std::uint8_t> data, std::uint32_t step,
                                  const LossyStep& facts);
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

std::vector<LossyPart> parts_of(LossyParameters& shared, const std::vector<LossyTensor>& tensors) {
  std::vector<LossyPart> parts;
  std::set<std::string_view> names;
  std::uint64_t first = 0;
  for (const LossyTensor& tensor : tensors) {
    if (!names.insert(tensor.name).second)
      fail(ErrorKind::invalid_argument, "tensors: the name '{}' is given twice", tensor.name);
    const std::uint64_t n = exchange::element_count({tensor.shape});
    if (n > 0) parts.push_back({&shared.coder(tensor), first, n});
    first += n;
  }
  return parts;
}

/// The coders of the tensors that have elements.
std::vector<std::uint32_t> checked_coders(const LossyParameters& shared, const LocalGroup& group,
                                          const exchange::Topology& topology,
                                          const std::vector<LossyTensor>& tensors) {
  exchange::check_rank(group.rank, topology.world());
  if (shared.rank != topology.node_of(group.rank) || shared.world != topology.count()) {
    fail(ErrorKind::invalid_argument, "state: of node {} of {}, but this is node {} of {}",
         shared.rank, shared.world, topology.node_of(group.rank), topology.count());
  }
  if (group.coders.size() != tensors.size())
    fail(ErrorKind::invalid_argument, "coders: {} given for {} tensors", group.coders.size(),
         tensors.size());
  std::size_t allowed = shared.methods.base().spans_model() ? 1 : topology.world();
  for (unsigned node = 0; node < topology.count(); ++node)
    allowed = std::min(allowed, topology.members(node).size());
  std::vector<std::uint32_t> coders;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (group.coders[i] >= allowed) {
      fail(ErrorKind::invalid_argument, "coders: {} given for '{}', 0 to {} allowed",
           group.coders[i], tensors[i].name, allowed - 1);
    }
    if (exchange::element_count({tensors[i].shape}) > 0) coders.push_back(group.coders[i]);
  }
  return coders;
}

}  // namespace

LossyBucket::LossyBucket(LossyState& state, std::uint32_t index, DType dtype,
                         std::vector<LossyTensor> tensors)
    : LossyBucket(state, index, dtype, std::move(tensors), {}) {}

LossyBucket::LossyBucket(LossyState& state, std::uint32_t index, DType dtype,
                         std::vector<LossyTensor> tensors, const LocalGroup& group) {
  lossy::check_lossy_dtype(dtype);
  LossyParameters& shared = *state.state_;
  const std::uint64_t elements = count_elements(tensors);
  std::string agreement = agreement_of(shared, dtype, tensors, !group.nodes.empty());
  if (!group.nodes.empty()) {
    agreement += formatted("local group {:016x}\n",
                           hash64(bytes_of(group.coders), hash64(bytes_of(group.nodes))));
  }
  state_.reset(new State{shared,
                         {parts_of(shared, tensors), dtype, shared.world},
                         elements,
                         agreement,
                         {.bucket = index, .agreement = seed_of(agreement)},
                         exchange::Roles({}, shared.world)});
  if (!group.nodes.empty()) {
    const exchange::Topology& topology =
        state_->topology.emplace(group.nodes, static_cast<unsigned>(group.nodes.size()));
    state_->group_rank = group.rank;
    state_->all.local = std::make_unique<exchange::LocalGroupBucket>(
        state_->layout.tensors, checked_coders(shared, group, topology, tensors), dtype, topology,
        group.rank);
  }
  state_->all.tensors = state_->all.local ? state_->all.local->packed() : state_->layout.tensors;
  state_->plan();
}
LossyBucket::~LossyBucket() = default;
LossyBucket::LossyBucket(LossyBucket&&) noexcept = default;
LossyBucket& LossyBucket::operator=(LossyBucket&&) noexcept = default;

std::uint64_t LossyBucket::bytes() const noexcept {
  return state_->elements * element_size(state_->layout.dtype);
}

unsigned LossyBucket::rank() const noexcept { return state_->shared.rank; }
unsigned LossyBucket::world() const noexcept { return state_->shared.world; }

std::string LossyBucket::agreement(const LossyStep& facts) const {
  const std::string keep = facts.keep ? formatted("{}", *facts.keep) : "as the method says";
  const bool is_plain = state_->shared.methods.defaults() == lossy::Defaults::plain;
  return state_->agreement + (is_plain ? "defaults of 0.1.0\n" : "") +
         formatted("step {}\n", state_->shared.step) + formatted("keep {}\n", keep) +
         state_->shared.methods.base().agreement();
}

void LossyBucket::reset() { state_->rounds.clear(); }

std::unique_ptr<Exchange> LossyBucket::reduce(std::span<std::uint8_t> data, std::uint32_t step,
                                              const LossyStep& facts) {
  return state_->start(false, data, step, facts);
}

std::unique_ptr<Exchange> LossyBucket::reduce_scatter(std::span<std::uint8_t> data,
                                                      std::uint32_t step, const LossyStep& facts) {
  State& s = *state_;
  if (!s.shared.methods.base().supports(lossy::Use::reduce_scatter))
    fail(ErrorKind::invalid_argument, "reduce_scatter: {} gives each rank a different mean",
         s.shared.spec);
  if (s.elements % s.ranks() != 0)
    fail(ErrorKind::invalid_argument,
         "reduce_scatter: {} elements are not {} equal shards; pad the bucket with a tensor",
         s.elements, s.ranks());
  return s.start(true, data, step, facts);
}

std::unique_ptr<Exchange> LossyBucket::State::start(bool scatters, std::span<std::uint8_t> data,
                                                    std::uint32_t step, const LossyStep& facts) {
  if (const std::uint64_t bytes = elements * element_size(layout.dtype); data.size() != bytes)
    fail(ErrorKind::invalid_argument, "data: {} bytes given, the bucket has {}", data.size(),
         bytes);
  exchange::check_keep(facts.keep);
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
  if (scatters) now.agreement ^= kScatterMagic;
  now.step = step;
  const lossy::CoderStep coder_step{shared.step,
                                    facts.keep,
                                    {facts.learning_rate_ratio, facts.gradient_norm},
                                    facts.link_bytes_per_s};
  const auto start_inner = [this, &route, coder_step, now](std::uint8_t* values) {
    return route.start({route.tensors, shared.memory, layout.dtype, values, coder_step, now,
                        shared.rank, shared.world, roles, rounds});
  };
  return route.local ? route.local->start(data, now, start_inner) : start_inner(data.data());
}

}  // namespace gradwire
