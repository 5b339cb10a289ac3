#include "exchange/exact/sum_route.h"

#include <algorithm>

namespace gradwire::exchange {
namespace {

// What a crossing costs. A sum has more significant bits than one rank's values, and compresses
// less; a wide one has twice the bytes, many of which are zero.
constexpr std::size_t kValuesCost = 8, kSumCost = 9, kWideSumCost = 15;

/// Ranks of one node that follow each other in the order of addition.
using RankRun = std::vector<unsigned>;

std::vector<RankRun> runs_in_order(SumOrder order, const Topology& topology, unsigned chunk) {
  const unsigned world = topology.world();
  std::vector<RankRun> runs;
  for (unsigned k = 0; k < world; ++k) {
    const unsigned rank = order == SumOrder::gloo ? (chunk + 2 * world - 1 - k) % world : k;
    if (runs.empty() || !topology.together(runs.back().back(), rank)) runs.emplace_back();
    runs.back().push_back(rank);
  }
  return runs;
}

/// The node on which each run is added. Either the running sum goes to a run's node, or the run's
/// values go to the sum; the cheapest sequence is a shortest path through runs and nodes.
std::vector<unsigned> place_runs(const std::vector<RankRun>& runs, const Topology& topology,
                                 std::size_t move_cost, unsigned home, std::size_t delivery_cost) {
  const unsigned nodes = topology.count();
  std::vector<std::size_t> costs(nodes);
  std::vector<unsigned> before(runs.size() * nodes);
  const auto cheapest = [&] {
    return static_cast<unsigned>(std::ranges::min_element(costs) - costs.begin());
  };
  for (std::size_t i = 0; i < runs.size(); ++i) {
    const unsigned best = cheapest();
    const std::size_t moved = costs[best] + move_cost;
    for (unsigned node = 0; node < nodes; ++node) {
      before[i * nodes + node] = moved < costs[node] ? best : node;
      costs[node] = std::min(costs[node], moved);
      if (node != topology.node_of(runs[i].front())) costs[node] += kValuesCost * runs[i].size();
    }
  }
  unsigned node = cheapest();
  if (costs[home] <= costs[node] + delivery_cost) node = home;
  std::vector<unsigned> places(runs.size());
  for (std::size_t i = runs.size(); i-- > 0; node = before[i * nodes + node]) places[i] = node;
  return places;
}

SumRoute plan_chain(const AdditionRule& rule, const Topology& topology, unsigned chunk,
                    unsigned owner, bool delivers) {
  const std::vector<RankRun> runs = runs_in_order(rule.order, topology, chunk);
  const std::vector<unsigned> places =
      place_runs(runs, topology, partial_dtype(rule) == rule.dtype ? kSumCost : kWideSumCost,
                 topology.node_of(owner), delivers ? kSumCost : 0);
  SumRoute route;
  const auto move_to = [&](unsigned rank, TermKind kind) {
    Sum next{.stage = static_cast<unsigned>(route.size()), .rank = rank, .terms = {}};
    if (!route.empty()) next.terms.push_back({.rank = route.back().rank, .kind = kind});
    route.push_back(std::move(next));
  };
  for (std::size_t i = 0; i < runs.size(); ++i) {
    if (i == 0 || places[i] != places[i - 1])
      move_to(topology.counterpart(owner, places[i]), TermKind::partial);
    for (const unsigned rank : runs[i]) route.back().terms.push_back({.rank = rank});
  }
  route.back().is_total = true;
  if (delivers && route.back().rank != owner) {
    move_to(owner, TermKind::total);
    route.back().is_total = true;
  }
  return route;
}

SumRoute plan_by_node(const Topology& topology, unsigned owner) {
  SumRoute route;
  Sum total{.stage = 1, .rank = owner, .terms = {}, .is_total = true};
  for (unsigned node = 0; node < topology.count(); ++node) {
    const unsigned rank = topology.counterpart(owner, node);
    const bool is_alone = topology.members(node).size() == 1;
    if (!is_alone) route.push_back(sum_of_node(topology, rank));
    total.terms.push_back({.rank = rank, .kind = is_alone ? TermKind::values : TermKind::partial});
  }
  route.push_back(std::move(total));
  return route;
}

}  // namespace

SumRoute plan_sums(const AdditionRule& rule, const Topology& topology, unsigned chunk,
                   unsigned owner, bool delivers) {
  return rule.order == SumOrder::node ? plan_by_node(topology, owner)
                                      : plan_chain(rule, topology, chunk, owner, delivers);
}

SumRoute plan_swap(const Topology& topology, unsigned owner) {
  SumRoute route = plan_by_node(topology, owner);
  Sum mirror = route.back();
  mirror.rank = topology.counterpart(owner, 1 - topology.node_of(owner));
  route.push_back(std::move(mirror));
  return route;
}

Sum sum_of_node(const Topology& topology, unsigned rank) {
  Sum sum{.rank = rank, .terms = {}};
  for (const unsigned member : topology.members(topology.node_of(rank)))
    sum.terms.push_back({.rank = member});
  return sum;
}

}  // namespace gradwire::exchange
