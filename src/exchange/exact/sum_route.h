// Where the ranks' values of a run of elements are added, so that few of them cross between nodes.
#pragma once

#include "exchange/exact/addition.h"
#include "exchange/protocol/topology.h"

namespace gradwire::exchange {

enum class TermKind : std::uint8_t {
  values,   ///< the rank's own
  partial,  ///< the sum that the rank has made in the stage before
  total,    ///< the same, but finished
};

struct Term {
  unsigned rank = 0;
  TermKind kind = TermKind::values;
};

/// One addition. Its rank receives the terms in the same stage.
struct Sum {
  unsigned stage = 0, rank = 0;
  std::vector<Term> terms;  ///< in the order of addition
  bool is_total = false;
};

/// In the order of their stages. The ranks of the last stage hold the result.
using SumRoute = std::vector<Sum>;

/// The route of elements that belong to `owner` and lie in Gloo's chunk `chunk`. The result ends on
/// the owner if `delivers`, else wherever that saves a crossing. The topology must not be flat.
SumRoute plan_sums(const AdditionRule& rule, const Topology& topology, unsigned chunk,
                   unsigned owner, bool delivers);

/// For two nodes in order node: they swap their sums, and both add them. That takes one crossing
/// instead of two, and a node's sum compresses better than the total.
SumRoute plan_swap(const Topology& topology, unsigned owner);

/// The sum of a node's ranks, made by `rank`, which is one of them.
Sum sum_of_node(const Topology& topology, unsigned rank);

}  // namespace gradwire::exchange
