#include "exchange/lossy/among_nodes.h"

#include "exchange/protocol/flow.h"
#include "gradwire/nodes.h"

namespace gradwire::exchange {
namespace {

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

std::unique_ptr<Exchange> among_nodes(Exchange& inner, const Topology& topology, unsigned rank) {
  return std::make_unique<AmongNodes>(inner, topology, rank);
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
  return exchange::among_nodes(inner, topology, rank);
}
