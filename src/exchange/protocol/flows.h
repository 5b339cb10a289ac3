// The phases of an exchange, run as one sequence of turns.
// In: flows with their handlers.
// Out: an exchange; the order of its turns follows from the numbers of pieces alone.
// Assumes: what handlers work on outlives it.
#pragma once

#include <deque>
#include <memory>

#include "exchange/protocol/collective_steps.h"
#include "exchange/protocol/flow.h"

namespace gradwire::exchange {

class Flows : public TurnExchange {
 public:
  /// Turn k of a flow may send what turn k of the one before has brought.
  void add(const FlowShape& shape, std::unique_ptr<TurnHandler> handler,
           WayBytes ExchangeStats::* way);

  std::vector<OutgoingTurn> produce(const SendContext& context, int threads) override;
  void consume(std::span<const Turn> turns, int threads) override;
  std::optional<ExchangeStep> next() override { return steps_.next(*this); }
  void complete(std::uint64_t id, ByteSpan received) override {
    steps_.complete(*this, id, received);
  }
  bool done() const noexcept override { return lost_ || consumed_ == schedule_.size(); }
  bool lost() const noexcept override { return lost_; }
  void cancel(ErrorKind kind, const std::string& message) override { failure_.note(kind, message); }
  const std::optional<Error>& error() const noexcept override { return failure_.error(); }
  const ExchangeStats& stats() const noexcept override { return stats_; }
  ExchangeStats& counters() noexcept override { return stats_; }

 protected:
  Failure& failure() noexcept { return failure_; }
  const Flow& last() const noexcept { return flows_.back(); }
  /// Called when all flows have ended, whatever has failed; may add one that all ranks then make.
  virtual void go_on() {}
  /// Called once, when all has come without an error.
  virtual void finish() {}

 private:
  friend class CollectiveSteps;

  struct Scheduled {
    Flow* flow;
    std::size_t turn;   ///< of the flow
    std::size_t needs;  ///< turns of the schedule that must have been consumed before it
  };
  void interleave();

  ExchangeStats stats_;
  Failure failure_;
  std::vector<std::unique_ptr<TurnHandler>> handlers_;
  std::deque<Flow> flows_;
  std::vector<Scheduled> schedule_;
  std::size_t produced_ = 0, consumed_ = 0;
  CollectiveSteps steps_;
  bool lost_ = false;
};

}  // namespace gradwire::exchange
