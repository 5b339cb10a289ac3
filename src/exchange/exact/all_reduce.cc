// The exchanges of gradwire/exchange.h: exact all-reduces and the halves of one.

#include <algorithm>

#include "base/fail.h"
#include "exchange/exact/delta_gather.h"
#include "exchange/exact/handlers.h"
#include "exchange/exact/routed.h"
#include "exchange/exact/settings.h"
#include "exchange/protocol/flows.h"

namespace gradwire {

using exchange::AdditionRule;
using exchange::Ownership;
using exchange::PieceCoder;
using exchange::Roles;
using exchange::Shard;

namespace {

/// Of a bucket on nodes with several ranks. Routes are planned at their first use.
struct NodeRoutes {
  std::vector<BucketTensor> tensors;
  ExchangeOptions options;
  exchange::RoutedBucket bucket;
  std::optional<exchange::RouteTable> all_reduce = {}, reduce_scatter = {};

  std::unique_ptr<Exchange> start(bool scatters, const exchange::FlowShape& shape,
                                  std::span<std::uint8_t> data, std::span<std::uint8_t> sums) {
    auto& table = scatters ? reduce_scatter : all_reduce;
    if (!table)
      table = plan_routes(bucket.rule, tensors, options, bucket.topology, shape.rank, scatters);
    const auto phases = scatters ? exchange::RoutedPhases::sums : exchange::RoutedPhases::both;
    return start_routed(bucket, *table, phases, shape, data, sums);
  }
};

}  // namespace

struct ExchangeBucket::State {
  exchange::Place place;  ///< of no step yet
  unsigned rank, world;
  AdditionRule rule;
  PieceCoder coder;
  bool even_shards, has_roles;
  Ownership ownership;
  Shard whole;  ///< for gather_merge
  std::optional<exchange::GatherCache> gathered;
  std::unique_ptr<NodeRoutes> routes = {};

  exchange::FlowShape flow(std::uint32_t step, std::uint8_t phase, std::size_t pieces) const {
    exchange::FlowShape shape{place, rank, world, std::max<std::size_t>(pieces, 1),
                              ownership.roles};
    shape.place.step = step;
    shape.place.phase = phase;
    return shape;
  }
};

namespace {

/// The flows of a bucket's exact exchange, and the scaling that its rule leaves for the end.
class ExactFlows final : public exchange::Flows {
 public:
  /// `sums`: the part of the bucket that holds sums in the end.
  ExactFlows(PieceCoder& coder, const AdditionRule& rule, std::span<std::uint8_t> data,
             std::span<std::uint8_t> sums)
      : rule_(rule), sums_(sums), memory_(coder, data.data(), counters()) {}
  exchange::BucketMemory& memory() noexcept { return memory_; }

 private:
  void finish() override {
    exchange::scale(rule_, sums_.data(), sums_.size() / element_size(rule_.dtype));
  }

  AdditionRule rule_;
  std::span<std::uint8_t> sums_;
  exchange::BucketMemory memory_;
};

std::size_t most_pieces(const std::vector<Shard>& shards) {
  std::size_t most = 0;
  for (const Shard& shard : shards) most = std::max(most, shard.size());
  return most;
}

/// A message's length has 32 bits.
void check_pieces(const std::vector<Shard>& shards, const PieceCoder& coder) {
  for (const Shard& shard : shards) {
    for (const exchange::Piece& piece : shard) {
      if (coder.bound(piece) > UINT32_MAX / 4)
        fail(ErrorKind::invalid_argument,
             "piece_elements: a piece of {} elements may take {} bytes, at most {} allowed",
             piece.elements, coder.bound(piece), UINT32_MAX / 4);
    }
  }
}

Shard joined(const std::vector<Shard>& shards) {
  Shard whole;
  for (const Shard& shard : shards) whole.insert(whole.end(), shard.begin(), shard.end());
  return whole;
}

/// A shard for each server of a bucket, nothing for other ranks.
std::vector<Shard> shards_of_servers(const std::vector<BucketTensor>& tensors, const Roles& roles,
                                     unsigned world, std::uint64_t piece_elements) {
  std::vector<Shard> cut = exchange::cut_bucket(tensors, roles.servers(), piece_elements);
  std::vector<Shard> shards(world);
  std::size_t next = 0;
  for (unsigned r = 0; r < world; ++r)
    if (roles.serves(r)) shards[r] = std::move(cut[next++]);
  return shards;
}

/// The part of a bucket that holds sums in the end: all of it, or a mere server's own shard.
std::span<std::uint8_t> sums_of(const Ownership& ownership, unsigned rank, std::size_t width,
                                std::span<std::uint8_t> data) {
  if (ownership.roles.works(rank)) return data;
  const Shard& own = ownership.shards[rank];
  if (own.empty()) return data.first(0);
  const std::uint64_t first = own.front().parts.front().first;
  const exchange::Part& last = own.back().parts.back();
  return data.subspan(first * width, (last.first + last.n - first) * width);
}

void check_even(bool even_shards) {
  if (!even_shards) {
    fail(ErrorKind::invalid_argument,
         "even_shards: false given; a reduce-scatter or all-gather needs it");
  }
}

void check_memory(std::uint64_t wanted, std::span<std::uint8_t> data) {
  if (data.size() != wanted) {
    fail(ErrorKind::invalid_argument, "data: {} bytes given, the bucket has {}", data.size(),
         wanted);
  }
}

}  // namespace

ExchangeBucket::ExchangeBucket(std::uint32_t index, DType dtype, std::vector<BucketTensor> tensors,
                               unsigned rank, unsigned world, const ExchangeOptions& options) {
  exchange::check_settings(dtype, rank, world, options);
  exchange::check_groups(tensors, options);
  const Roles roles(options.roles, world);
  exchange::Topology topology(options.nodes, world);
  const bool is_routed = !topology.is_flat() && options.roles.empty();
  const SumOrder order =
      options.order == SumOrder::node && !is_routed ? SumOrder::rank : options.order;
  const AdditionRule rule{dtype, order, roles.workers(), options.mean,
                          exchange::bucket_elements(tensors, world, options)};
  const std::uint64_t piece = options.piece_elements;
  std::vector<Shard> shards = options.even_shards ? exchange::repeat_shard(tensors, world, piece)
                                                  : shards_of_servers(tensors, roles, world, piece);
  Shard whole =
      options.even_shards ? joined(shards) : std::move(exchange::cut_bucket(tensors, 1, piece)[0]);
  state_.reset(
      new State{{.bucket = index, .agreement = exchange::agreement_of(rule, options, tensors)},
                rank,
                world,
                rule,
                PieceCoder(dtype, options),
                options.even_shards,
                !options.roles.empty(),
                {roles, std::move(shards)},
                std::move(whole),
                {}});
  check_pieces(state_->ownership.shards, state_->coder);
  check_pieces({state_->whole}, state_->coder);
  if (options.gather_deltas && bytes() > 0)
    state_->gathered = exchange::gather_cache(options.nodes, world);
  if (is_routed && bytes() > 0)
    state_->routes.reset(
        new NodeRoutes{std::move(tensors), options, {rule, options, std::move(topology)}});
}
ExchangeBucket::~ExchangeBucket() = default;
ExchangeBucket::ExchangeBucket(ExchangeBucket&&) noexcept = default;
ExchangeBucket& ExchangeBucket::operator=(ExchangeBucket&&) noexcept = default;

std::uint64_t ExchangeBucket::bytes() const noexcept {
  return state_->rule.bucket_elements * state_->coder.width();
}

void ExchangeBucket::reset() {
  if (state_->gathered) state_->gathered->clear();
}

std::unique_ptr<Exchange> ExchangeBucket::two_shot(std::span<std::uint8_t> data,
                                                   std::uint32_t step) {
  State& s = *state_;
  check_memory(bytes(), data);
  if (s.routes) return s.routes->start(false, s.flow(step, 0, 0), data, data);
  auto reduce = std::make_unique<ExactFlows>(s.coder, s.rule, data,
                                             sums_of(s.ownership, s.rank, s.coder.width(), data));
  if (s.world == 1 || data.empty()) return reduce;
  reduce->add(s.flow(step, 1, most_pieces(s.ownership.shards)),
              exchange::to_owners(reduce->memory(), s.rule, s.ownership, s.rank),
              &ExchangeStats::to_owners);
  reduce->add(s.flow(step, 2, most_pieces(s.ownership.shards)),
              exchange::from_owners(reduce->memory(), s.ownership, s.rank),
              &ExchangeStats::from_owners);
  return reduce;
}

std::unique_ptr<Exchange> ExchangeBucket::gather_merge(std::span<std::uint8_t> data,
                                                       std::uint32_t step) {
  State& s = *state_;
  if (s.has_roles) {
    fail(ErrorKind::invalid_argument,
         "roles: given; gather_merge has no servers, use two_shot or leave them out");
  }
  if (s.routes) return two_shot(data, step);
  check_memory(bytes(), data);
  auto reduce = std::make_unique<ExactFlows>(s.coder, s.rule, data, data);
  if (s.world == 1 || data.empty()) return reduce;
  reduce->add(s.flow(step, 3, s.whole.size()),
              exchange::to_all(reduce->memory(), s.rule, s.whole, s.ownership.roles),
              &ExchangeStats::to_owners);
  return reduce;
}

std::unique_ptr<Exchange> ExchangeBucket::reduce_scatter(std::span<std::uint8_t> data,
                                                         std::uint32_t step) {
  State& s = *state_;
  check_even(s.even_shards);
  check_memory(bytes(), data);
  const std::size_t shard = data.size() / s.world;
  const std::span<std::uint8_t> own = data.subspan(s.rank * shard, shard);
  if (s.routes) return s.routes->start(true, s.flow(step, 0, 0), data, own);
  auto reduce = std::make_unique<ExactFlows>(s.coder, s.rule, data, own);
  if (s.world == 1 || data.empty()) return reduce;
  reduce->add(s.flow(step, 1, most_pieces(s.ownership.shards)),
              exchange::to_owners(reduce->memory(), s.rule, s.ownership, s.rank),
              &ExchangeStats::to_owners);
  return reduce;
}

std::unique_ptr<Exchange> ExchangeBucket::all_gather(std::span<std::uint8_t> data,
                                                     std::uint32_t step) {
  State& s = *state_;
  check_even(s.even_shards);
  check_memory(bytes(), data);
  const exchange::FlowShape shape = s.flow(step, 2, most_pieces(s.ownership.shards));
  if (s.gathered) return exchange::delta_gather(s.coder, data, s.ownership, shape, *s.gathered);
  auto gather = std::make_unique<ExactFlows>(s.coder, s.rule, data, data.first(0));
  if (s.world == 1 || data.empty()) return gather;
  gather->add(shape, exchange::from_owners(gather->memory(), s.ownership, s.rank),
              &ExchangeStats::from_owners);
  return gather;
}

}  // namespace gradwire
