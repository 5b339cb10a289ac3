#include "exchange/exact/route_table.h"

#include <algorithm>
#include <numeric>

namespace gradwire::exchange {
namespace {

void link_stage(RouteTable::Stage& stage) {
  for (const RouteTable::Work& work : stage.work) {
    TurnLinks& links = stage.links.emplace_back();
    for (const auto& [peer, transfers] : work.sends) links.to.push_back(peer);
    for (const auto& [peer, transfers] : work.receives) links.from.push_back(peer);
  }
}

}  // namespace

RouteTable::RouteTable(const std::vector<RoutedShard>& shards, unsigned rank,
                       std::vector<unsigned> audience)
    : rank_(rank), audience_(std::move(audience)) {
  std::map<std::size_t, std::size_t> lengths;  // of the lanes
  std::size_t turns = 1;
  std::size_t longest = 0;
  for (const RoutedShard& shard : shards) {
    turns = std::max(turns, lengths[shard.lane] += shard.pieces.size());
    longest = std::max(longest, shard.pieces.size());
    sums_.resize(std::max<std::size_t>(sums_.size(), shard.route.back().stage + 1));
  }
  for (Stage& stage : sums_) stage.work.resize(turns);
  results_.work.resize(turns);
  // The shards of a lane take turns, so that no node is the only one at work for long.
  lengths.clear();
  for (std::size_t k = 0; k < longest; ++k) {
    for (const RoutedShard& shard : shards)
      if (k < shard.pieces.size()) enter(shard.pieces[k], shard.route, lengths[shard.lane]++);
  }
  for (Stage& stage : sums_) link_stage(stage);
  link_stage(results_);
  for (TurnLinks& links : results_.links) {
    if (links.to.empty()) continue;
    links.to = audience_;
    std::erase(links.to, rank);
  }
}

void RouteTable::enter(const Piece& piece, const SumRoute& route, std::size_t turn) {
  const std::size_t index = pieces_.size();
  pieces_.push_back(piece);
  for (const Sum& sum : route) {
    Work& work = sums_[sum.stage].work[turn];
    const bool is_last = sum.stage == route.back().stage;
    if (sum.rank == rank_)
      work.additions.push_back({.piece = index, .sum = sum, .is_last = is_last});
    const auto adds_here = [&](const Sum& other) {
      return other.stage == sum.stage && other.rank == rank_;
    };
    for (const Term& term : sum.terms) {
      if (term.rank == sum.rank) continue;
      if (sum.rank == rank_)
        work.receives[term.rank].push_back({.piece = index, .kind = term.kind});
      if (term.rank != rank_) continue;
      work.sends[sum.rank].push_back(
          {.piece = index, .kind = term.kind, .is_kept = std::ranges::any_of(route, adds_here)});
    }
    if (is_last && std::ranges::binary_search(audience_, sum.rank)) {
      Work& result = results_.work[turn];
      (sum.rank == rank_ ? result.sends : result.receives)[sum.rank].push_back(
          {.piece = index, .kind = TermKind::total});
    }
  }
}

RouteTable plan_routes(const AdditionRule& rule, const std::vector<BucketTensor>& tensors,
                       const ExchangeOptions& options, const Topology& topology, unsigned rank,
                       bool scatters) {
  const std::uint64_t n = rule.bucket_elements;
  const bool follows_ring = rule.order == SumOrder::gloo;
  const std::uint64_t share = (n + rule.world - 1) / rule.world;
  const std::uint64_t chunk = follows_ring ? gloo_chunk_elements(rule.dtype, n, rule.world) : share;
  const std::uint64_t shard = options.even_shards ? share : chunk;
  // Whoever holds a result sends it to each other node, so more than two nodes must share them.
  const bool delivers = scatters || topology.count() > 2;
  const bool swaps = !delivers && rule.order == SumOrder::node;
  std::vector<RoutedShard> shards;
  for (std::uint64_t begin = 0; begin < n;) {
    const auto c = static_cast<unsigned>(begin / chunk);
    const auto owner = static_cast<unsigned>(begin / shard);
    const std::uint64_t end = std::min({n, (c + 1) * chunk, (owner + 1) * shard});
    shards.push_back({
        .pieces = cut_range(tensors, options.even_shards ? owner * shard : 0, begin, end,
                            options.piece_elements),
        .route = swaps ? plan_swap(topology, owner) : plan_sums(rule, topology, c, owner, delivers),
        // In rank order all sums pass the nodes in the same sequence. With a lane for each owner,
        // one node would handle the whole bucket in a few turns while the others wait.
        .lane = rule.order == SumOrder::rank ? topology.local_rank(owner) : c,
    });
    begin = end;
  }
  if (swaps) return {shards, rank, topology.members(topology.node_of(rank))};
  std::vector<unsigned> everyone(rule.world);
  std::iota(everyone.begin(), everyone.end(), 0U);
  return {shards, rank, everyone};
}

}  // namespace gradwire::exchange
