#include "exchange/lossy/sparse.h"

#include <memory>

#include "exchange/lossy/gather.h"
#include "exchange/lossy/sparse_choice.h"
#include "exchange/lossy/sparse_owners.h"

namespace gradwire::exchange {
namespace {

/// Sends this rank's selections in phase 1 or 3, and reads the peers' in either.
class SelectionsHandler final : public TurnHandler {
 public:
  SelectionsHandler(LossyGather& gather, SparseOwners& owners, LossyPhase phase)
      : gather_(&gather), owners_(&owners), phase_(phase) {}

  std::size_t pieces_to(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t pieces_from(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t bound_from(unsigned peer, std::size_t k) const override {
    return std::max(gather_->bound_from(peer, k), owners_->bound(k));
  }
  bool broadcasts() const override { return phase_ == kToAll; }
  std::size_t write(unsigned peer, std::size_t k, PayloadWriter& out) override {
    return broadcasts() ? gather_->write(peer, k, out) : out.copy(owners_->selection(k, peer));
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    if (broadcasts()) {
      if (std::ranges::count(payloads, kToOwners, &Payload::phase) == 0) {
        gather_->read(k, payloads);
        return;
      }
      owners_->adopt(k, gather_->take_own(k));
    }
    owners_->average(k, payloads);
  }

 private:
  LossyGather* gather_;
  SparseOwners* owners_;
  LossyPhase phase_;
};

class MeansHandler final : public TurnHandler {
 public:
  explicit MeansHandler(SparseOwners& owners) : owners_(&owners) {}

  std::size_t pieces_to(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t pieces_from(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t bound_from(unsigned /*peer*/, std::size_t k) const override {
    return owners_->bound(k);
  }
  bool broadcasts() const override { return true; }
  std::size_t write(unsigned /*peer*/, std::size_t k, PayloadWriter& out) override {
    return out.copy(owners_->means(k));
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    owners_->place(k, payloads);
  }

 private:
  SparseOwners* owners_;
};

/// Ranks may choose differently, for example after one of them has rebuilt its bucket. Each learns
/// the others' choices from their first headers, so all know whether phase 2 follows.
class SparseFlows final : public Flows {
 public:
  /// Without a `choice`, this rank takes two shots.
  SparseFlows(const LossyCall& call, const std::vector<LossyPiece>& pieces, SparseChoice* choice)
      : call_(call),
        choice_(choice),
        gather_({call, counters()}, pieces),
        owners_({call, counters()}, pieces) {
    const bool gathers = choice != nullptr && !choice->prefers_two_shots(call, pieces.size());
    const LossyPhase phase = gathers ? kToAll : kToOwners;
    FlowShape shape = call.flow(phase, pieces.size());
    shape.other_phase = gathers ? kToOwners : kToAll;
    add(shape, std::make_unique<SelectionsHandler>(gather_, owners_, phase),
        &ExchangeStats::to_owners);
  }

 private:
  std::uint8_t last_phase() const noexcept { return last().shape().place.phase; }

  void go_on() override {
    if (last_phase() != kToOwners && !last().has_other_phase()) return;
    add(call_.flow(kFromOwners, owners_.pieces()), std::make_unique<MeansHandler>(owners_),
        &ExchangeStats::from_owners);
  }

  void finish() override {
    if (choice_ != nullptr)
      choice_->observe(call_, last_phase() == kToAll ? gather_.counts() : owners_.counts());
  }

  LossyCall call_;
  SparseChoice* choice_;
  LossyGather gather_;
  SparseOwners owners_;
};

ExchangeFactory plan_sparse(const LossyLayout& layout, std::shared_ptr<SparseChoice> choice) {
  return [pieces = cut_lossy(layout.tensors, layout.dtype, lossy::kRangeElements * layout.world),
          choice = std::move(choice)](const LossyCall& call) {
    return std::make_unique<SparseFlows>(call, pieces, choice.get());
  };
}

}  // namespace

ExchangeFactory plan_sparse_two_shot(const LossyLayout& layout) {
  return layout.world == 1 ? plan_gather(layout) : plan_sparse(layout, nullptr);
}

ExchangeFactory plan_smaller_sparse(const LossyLayout& layout) {
  if (layout.world <= 2) return plan_gather(layout);
  return plan_sparse(layout, std::make_shared<SparseChoice>());
}

}  // namespace gradwire::exchange
