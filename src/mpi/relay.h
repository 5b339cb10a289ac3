// Carries a call's Parcel down a tree of the ranks, beside the call's own data. It travels in
// pieces that need no reply, and each rank forwards a piece as soon as it has it.
#pragma once

#include "mpi/plans.h"

namespace gradwire::mpi {

class Relay {
 public:
  /// The arguments must outlive it.
  Relay(const Group& group, Streams& streams, Parcel& parcel)
      : group_(&group), streams_(&streams), parcel_(&parcel) {}

  /// Does what can be done without waiting, and returns whether that was anything. `leader` is the
  /// first rank that has not joined, once that is known.
  bool progress(std::optional<unsigned> leader);
  /// Tells whether this rank has the whole parcel, and has sent it on.
  bool is_done() const noexcept { return is_done_; }

 private:
  void send();
  void forward(const Segment& piece, unsigned root);

  const Group* group_;
  Streams* streams_;
  Parcel* parcel_;
  bool is_done_ = false;
};

}  // namespace gradwire::mpi
