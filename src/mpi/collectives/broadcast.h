// Carries bytes from one rank down a tree of all. They travel in pieces that need no reply, and
// each rank forwards a piece as soon as it has it.
#pragma once

#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

/// A transaction has at most one.
class Broadcast final : public Collective {
 public:
  /// The root gives its `bytes`, and the others get them there, without knowing the root or the
  /// size. Each rank forwards them to `fan_out` others.
  Broadcast(Context& context, Bytes& bytes, bool is_root, unsigned fan_out)
      : context_(&context), bytes_(&bytes), is_root_(is_root), fan_out_(fan_out) {}

  bool progress() override;
  bool is_done() const override { return is_done_; }

 private:
  void send();
  void forward(const Segment& piece, unsigned root);

  Context* context_;
  Bytes* bytes_;
  bool is_root_;
  unsigned fan_out_;
  bool is_done_ = false;
};

}  // namespace gradwire::mpi
