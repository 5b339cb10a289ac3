#include "exchange/lossy/local_group.h"

#include <algorithm>

#include "exchange/protocol/rounds.h"
#include "gradwire/nodes.h"

namespace gradwire::exchange {
namespace {

RouteTable local_routes(const std::vector<LossyPart>& tensors, std::span<const std::uint32_t> lanes,
                        const Topology& topology, unsigned rank) {
  constexpr std::uint64_t kPieceElements = 131072;
  const std::vector<unsigned>& members = topology.members(topology.node_of(rank));
  std::vector<RoutedShard> shards;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    auto shard = std::ranges::find(shards, lanes[i], &RoutedShard::lane);
    if (shard == shards.end()) {
      Sum sum = sum_of_node(topology, members[lanes[i]]);
      sum.is_total = true;
      shard = shards.insert(shard, {.pieces = {}, .route = {std::move(sum)}, .lane = lanes[i]});
    }
    const LossyPart& tensor = tensors[i];
    const Shard pieces = cut_range({{.shape = {tensor.n}}}, tensor.first, tensor.first,
                                   tensor.first + tensor.n, kPieceElements);
    shard->pieces.insert(shard->pieces.end(), pieces.begin(), pieces.end());
  }
  return {shards, rank, members};
}

RouteTable shard_routes(std::uint64_t elements, const Topology& topology, unsigned rank) {
  std::vector<LossyPart> shards;
  std::vector<std::uint32_t> lanes;
  for (unsigned owner = 0; owner < topology.world(); ++owner) {
    shards.push_back({.first = owner * elements, .n = elements});
    lanes.push_back(topology.local_rank(owner));
  }
  return local_routes(shards, lanes, topology, rank);
}

/// An exchange among one rank of each node, as an exchange of all ranks.
class AmongNodes final : public TurnExchange {
 public:
  AmongNodes(Exchange& inner, Topology topology, unsigned rank)
      : inner_(&dynamic_cast<TurnExchange&>(inner)), topology_(std::move(topology)), rank_(rank) {}

  std::vector<OutgoingTurn> produce(const SendContext& context, int threads) override {
    if (job_ranks_.empty() && !context.job_ranks.empty()) {
      for (unsigned node = 0; node < topology_.count(); ++node)
        job_ranks_.push_back(job_rank(context.job_ranks, rank_on(node)));
    }
    SendContext of_nodes = context;
    of_nodes.job_ranks = job_ranks_;
    std::vector<OutgoingTurn> turns = inner_->produce(of_nodes, threads);
    for (OutgoingTurn& turn : turns) {
      Turn messages(topology_.world());
      for (unsigned node = 0; node < topology_.count(); ++node)
        messages[rank_on(node)] = std::move(turn.messages[node]);
      turn.messages = std::move(messages);
      for (unsigned& source : turn.sources) source = rank_on(source);
      turn.reach = Reach::some;
    }
    return turns;
  }
  void consume(std::span<const Turn> turns, int threads) override {
    std::vector<Turn> inner(turns.size());
    for (std::size_t k = 0; k < turns.size(); ++k)
      for (unsigned node = 0; node < topology_.count(); ++node)
        inner[k].push_back(turns[k][rank_on(node)]);
    inner_->consume(inner, threads);
  }

  std::optional<ExchangeStep> next() override {
    fail(ErrorKind::invalid_argument, "next: an exchange among nodes needs a Multiplexer");
  }
  void complete(std::uint64_t /*id*/, ByteSpan /*received*/) override {}
  bool done() const noexcept override { return inner_->done(); }
  bool lost() const noexcept override { return inner_->lost(); }
  void cancel(ErrorKind kind, const std::string& message) override {
    inner_->cancel(kind, message);
  }
  const std::optional<Error>& error() const noexcept override { return inner_->error(); }
  const ExchangeStats& stats() const noexcept override { return inner_->stats(); }
  ExchangeStats& counters() noexcept override { return inner_->counters(); }

 private:
  unsigned rank_on(unsigned node) const noexcept { return topology_.counterpart(rank_, node); }

  TurnExchange* inner_;
  Topology topology_;
  unsigned rank_;
  std::vector<std::uint32_t> job_ranks_;  ///< by node
};

}  // namespace

class LocalGroupBucket::Phases final : public Rounds {
 public:
  Phases(LocalGroupBucket& owner, std::span<std::uint8_t> data, const Place& place,
         StartInner start_inner)
      : owner_(&owner), data_(data), place_(place), start_inner_(std::move(start_inner)) {
    start();
  }

  std::optional<ExchangeStep> next() override {
    fail(ErrorKind::invalid_argument, "next: a bucket with a local group needs a Multiplexer");
  }

 private:
  static constexpr std::size_t kSums = 0, kNodes = 1, kResults = 2;

  void prepare(std::size_t round) override {
    const Topology& topology = owner_->bucket_.topology;
    if (round == kSums) {  // so that the mean over the nodes is that over the ranks
      multiply(dtype(), data_, static_cast<double>(topology.count()) / topology.world());
    } else if (round <= kResults) {
      copy(round == kNodes);
    }
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (round > (owner_->scatters_ ? kNodes : kResults)) return nullptr;
    const Topology& topology = owner_->bucket_.topology;
    if (round == kNodes && (owner_->scatters_ || !owner_->own_.empty())) {
      inner_ = start_inner_(inner_data());
      return std::make_unique<AmongNodes>(*inner_, topology, owner_->rank_);
    }
    if (round == kNodes || topology.members(topology.node_of(owner_->rank_)).size() == 1)
      return std::make_unique<Flows>();
    const FlowShape shape{
        .place = place_,
        .rank = owner_->rank_,
        .world = topology.world(),
        .roles = owner_->roles_,
    };
    const RoutedPhases phases = round == kSums ? RoutedPhases::sums : RoutedPhases::results;
    return start_routed(owner_->bucket_, owner_->table_, phases, shape, data_, {});
  }

  void finish() override {
    if (inner_) counters().groups = inner_->stats().groups;
  }

  std::uint8_t* inner_data() const {
    if (owner_->scatters_) return data_.data();
    return owner_->copy_.empty() ? elements(owner_->own_.front()).data() : owner_->copy_.data();
  }

  void copy(bool packs) {
    if (owner_->copy_.empty()) return;
    std::uint8_t* packed = owner_->copy_.data();
    for (const LossyPart& part : owner_->own_) {
      const std::span<std::uint8_t> tensor = elements(part);
      std::copy_n(packs ? tensor.data() : packed, tensor.size(), packs ? packed : tensor.data());
      packed += tensor.size();
    }
  }

  DType dtype() const noexcept { return owner_->bucket_.rule.dtype; }
  std::span<std::uint8_t> elements(const LossyPart& part) const {
    return data_.subspan(part.first * element_size(dtype()), part.n * element_size(dtype()));
  }

  LocalGroupBucket* owner_;
  std::span<std::uint8_t> data_;
  Place place_;
  StartInner start_inner_;
  std::unique_ptr<Exchange> inner_;
};

LocalGroupBucket::LocalGroupBucket(const std::vector<LossyPart>& tensors,
                                   std::span<const std::uint32_t> lanes, DType dtype,
                                   const Topology& topology, unsigned rank)
    : rank_(rank),
      roles_({}, topology.world()),
      bucket_({.dtype = dtype, .order = SumOrder::node, .mean = false}, ExchangeOptions(),
              topology),
      table_(local_routes(tensors, lanes, topology, rank)) {
  std::uint64_t n = 0;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (lanes[i] != topology.local_rank(rank)) continue;
    own_.push_back(tensors[i]);
    packed_.push_back({.coder = tensors[i].coder, .first = n, .n = tensors[i].n});
    n += tensors[i].n;
  }
  if (!own_.empty() && own_.back().first - own_.front().first != packed_.back().first)
    copy_.resize(n * element_size(dtype));
}

LocalGroupBucket::LocalGroupBucket(std::uint64_t elements, DType dtype, const Topology& topology,
                                   unsigned rank)
    : rank_(rank),
      scatters_(true),
      roles_({}, topology.world()),
      bucket_({.dtype = dtype, .order = SumOrder::node, .mean = false}, ExchangeOptions(),
              topology),
      table_(shard_routes(elements, topology, rank)) {}

std::unique_ptr<Exchange> LocalGroupBucket::start(std::span<std::uint8_t> data, const Place& place,
                                                  StartInner start_inner) {
  return std::make_unique<Phases>(*this, data, place, std::move(start_inner));
}

}  // namespace gradwire::exchange

std::unique_ptr<gradwire::Exchange> gradwire::among_nodes(Exchange& inner,
                                                          std::span<const std::uint32_t> nodes,
                                                          unsigned rank) {
  exchange::check_rank(rank, static_cast<unsigned>(nodes.size()));
  const exchange::Topology topology(nodes, static_cast<unsigned>(nodes.size()));
  for (unsigned node = 0; node < topology.count(); ++node) {
    if (topology.members(node).size() != topology.members(0).size())
      fail(ErrorKind::invalid_argument, "nodes: node {} differs in size from node 0", node);
  }
  if (dynamic_cast<exchange::TurnExchange*>(&inner) == nullptr)
    fail(ErrorKind::invalid_argument, "inner: the exchange was not created by this library");
  return std::make_unique<exchange::AmongNodes>(inner, topology, rank);
}
