#include "exchange/protocol/flows.h"

#include <algorithm>

namespace gradwire::exchange {

void Flows::add(const FlowShape& shape, std::unique_ptr<TurnHandler> handler,
                WayBytes ExchangeStats::* way) {
  handlers_.push_back(std::move(handler));
  Flow& flow = flows_.emplace_back(shape, *handlers_.back(), failure_, stats_, way);
  if (consumed_ < schedule_.size()) return interleave();
  for (std::size_t k = 0; k < shape.turns; ++k) schedule_.push_back({&flow, k, consumed_});
}

/// Among equal ranks each phase fills both directions of a link, so sums follow the last values and
/// wait for nothing. With servers or routes a phase may leave a direction idle, so phases overlap.
void Flows::interleave() {
  constexpr std::size_t kLeastLag = 10;
  const FlowShape& shape = last().shape();
  std::size_t lag = shape.lag;
  if (lag == 0)
    lag = shape.roles.is_symmetric() ? shape.turns : std::max(kLeastLag, shape.turns / 8);
  lag = std::min(lag, shape.turns);
  // Threads code consecutive turns of a flow together.
  const std::size_t run = shape.lag == 0 ? 1 : (lag + 1) / 2;
  schedule_.clear();
  std::vector<std::size_t> ends(shape.turns);  // of each turn's latest flow in the schedule
  const std::size_t ticks = shape.turns + (flows_.size() - 1) * lag;
  for (std::size_t tick = 0; tick < ticks; tick += run) {
    for (std::size_t f = flows_.size(); f-- > 0;) {
      const std::size_t end = std::min(tick + run, f * lag + shape.turns);
      for (std::size_t at = std::max(tick, f * lag); at < end; ++at) {
        const std::size_t k = at - f * lag;
        schedule_.push_back({&flows_[f], k, ends[k]});
        ends[k] = schedule_.size();
      }
    }
  }
}

std::vector<OutgoingTurn> Flows::produce(const SendContext& context, int threads) {
  const std::size_t most = std::min(schedule_.size(), produced_ + static_cast<unsigned>(threads));
  std::size_t end = produced_;
  while (end < most && schedule_[end].needs <= consumed_ &&
         schedule_[end].flow == schedule_[produced_].flow)
    ++end;
  if (end == produced_) return {};
  auto turns = schedule_[produced_].flow->produce(end - produced_, context, threads);
  produced_ += turns.size();
  return turns;
}

void Flows::consume(std::span<const Turn> turns, int threads) {
  while (!turns.empty() && !lost_) {
    Flow* const flow = schedule_[consumed_].flow;
    std::size_t count = 1;
    while (count < turns.size() && schedule_[consumed_ + count].flow == flow) ++count;
    flow->consume(turns.first(count), threads);
    turns = turns.subspan(count);
    consumed_ += count;
    lost_ = flow->lost();
  }
  if (lost_ || !done()) return;
  go_on();
  if (done() && !failure_.error()) finish();
}

}  // namespace gradwire::exchange
