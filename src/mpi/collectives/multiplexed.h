// A collective that is one of the library's exchanges, whose pieces have checksums.
#pragma once

#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

class Multiplexed final : public Collective {
 public:
  /// It returns the exchange last, after any that this one wraps.
  using Make = std::function<std::vector<std::unique_ptr<Exchange>>()>;

  /// `make` is called when the exchange's turn has come.
  Multiplexed(Context& context, Make make)
      : exchanges_(&context.exchanges), turn_(exchanges_->take_turn()), make_(std::move(make)) {}

  bool progress() override {
    if (!made_.empty() || !exchanges_->may_start(turn_)) return false;
    made_ = make_();
    ticket_ = exchanges_->start(*made_.back());
    return true;
  }
  bool is_done() const override { return !made_.empty() && !exchanges_->is_running(ticket_); }

 private:
  Exchanges* exchanges_;
  std::uint64_t turn_;
  Make make_;
  std::vector<std::unique_ptr<Exchange>> made_;
  std::uint32_t ticket_ = 0;
};

}  // namespace gradwire::mpi
