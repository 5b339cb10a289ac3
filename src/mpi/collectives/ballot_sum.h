// The all-reduce of a small call, whose values have travelled inside the opening vote.
#pragma once

#include "mpi/collectives/addition.h"
#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

class BallotSum final : public Collective {
 public:
  /// Tells whether so many bytes are few enough for each rank to give them to every other.
  static bool fits(const Context& context, std::uint64_t bytes);

  BallotSum(Context& context, const Addition& addition, std::span<std::uint8_t> out)
      : context_(&context), addition_(addition), out_(out) {}

  bool progress() override;
  bool is_done() const override { return is_done_; }

 private:
  Context* context_;
  Addition addition_;
  std::span<std::uint8_t> out_;
  bool is_done_ = false;
};

}  // namespace gradwire::mpi
