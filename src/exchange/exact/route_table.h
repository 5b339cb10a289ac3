// One rank's part in the routes of a bucket's pieces: what it sends and adds in each turn.
#pragma once

#include <map>

#include "exchange/exact/pieces.h"
#include "exchange/exact/sum_route.h"
#include "exchange/protocol/flow.h"

namespace gradwire::exchange {

/// Pieces with the same route.
struct RoutedShard {
  Shard pieces;
  SumRoute route;
  std::size_t lane = 0;  ///< each lane moves one piece per turn
};

/// Stages of sums, and a last one in which the holders of the results broadcast them.
class RouteTable {
 public:
  struct Transfer {
    std::size_t piece = 0;
    TermKind kind = TermKind::values;
    bool is_kept = false;  ///< the sender adds it too
  };
  struct Addition {
    std::size_t piece = 0;
    Sum sum;
    bool is_last = false;  ///< the result stays on this rank
  };
  /// A message holds its transfers in the order in which the receiver adds them.
  struct Work {
    std::map<unsigned, std::vector<Transfer>> sends;  ///< by peer; a broadcast under this rank
    std::map<unsigned, std::vector<Transfer>> receives;
    std::vector<Addition> additions;
  };
  struct Stage {
    std::vector<Work> work;  ///< by turn
    std::vector<TurnLinks> links;
  };

  /// `audience`: the ranks that share their results with this one, in order.
  RouteTable(const std::vector<RoutedShard>& shards, unsigned rank, std::vector<unsigned> audience);

  const std::vector<Piece>& pieces() const noexcept { return pieces_; }
  const std::vector<Stage>& sums() const noexcept { return sums_; }
  const Stage& results() const noexcept { return results_; }
  const std::vector<unsigned>& audience() const noexcept { return audience_; }

 private:
  void enter(const Piece& piece, const SumRoute& route, std::size_t turn);

  unsigned rank_;
  std::vector<unsigned> audience_;
  std::vector<Piece> pieces_;
  std::vector<Stage> sums_;
  Stage results_;
};

/// The routes of an all-reduce or, if it `scatters`, of a reduce-scatter. `tensors` and `options`
/// are those of an ExchangeBucket.
RouteTable plan_routes(const AdditionRule& rule, const std::vector<BucketTensor>& tensors,
                       const ExchangeOptions& options, const Topology& topology, unsigned rank,
                       bool scatters);

}  // namespace gradwire::exchange
