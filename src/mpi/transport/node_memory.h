// The memory that the ranks of a communicator share on one node.
//
// Each rank has a small SharedLayout for it. Values pass through a Staging, which all communicators
// of a process share: it has only as many as there have been sums at the same time. An averager may
// also have a buffer, which its peers map when they first need it.
#pragma once

#include <map>
#include <mutex>
#include <vector>

#include "mpi/transport/shared_layout.h"

namespace gradwire::mpi {

/// Returns the process's one object of this type, which ends with its last holder.
template <typename Value>
std::shared_ptr<Value> common_to_process() {
  static std::mutex mutex;
  static auto* const common = new std::weak_ptr<Value>();  // Exit handlers may still need it.
  const std::scoped_lock lock(mutex);
  std::shared_ptr<Value> held = common->lock();
  if (!held) *common = held = std::make_shared<Value>();
  return held;
}

class NodeMemory {
 public:
  /// It is all zeros if the system refuses the memory.
  struct Offer {
    SharedSegment::Address layout, staging;
  };

  NodeMemory();
  Offer offer() const;
  /// Takes the offers of the node's ranks, and tells whether it could map all.
  bool map(std::span<const Offer> offers, unsigned own);
  /// Call it once all have done so.
  void close_offer() noexcept { layouts_[own_]->close_file(); }
  /// Lets go of all but the layouts, which the last vote needs.
  void leave() noexcept;

  // Ranks count within the node.

  SharedLayout& layout_of(unsigned rank) const noexcept {
    return *reinterpret_cast<SharedLayout*>(layouts_[rank]->bytes().data());
  }

  /// Returns the staging that this communicator has to itself until it calls the next function.
  const SharedSegment::Address& take_staging();
  /// No peer may use it any more.
  void give_staging_back() noexcept;
  /// Maps one that a rank of the node has taken, unless that has been done.
  Staging& staging_at(const SharedSegment::Address& address);

  /// Returns this rank's buffer, or null if the system refuses. Call it once, on any thread.
  std::shared_ptr<SharedSegment> make_buffer(std::size_t bytes);
  /// Returns the ranks' buffers, if `data` lies in this one's, and all have one that it can map.
  std::span<const std::shared_ptr<SharedSegment>> buffers_for(const std::uint8_t* data);

 private:
  struct Stagings;

  std::shared_ptr<Stagings> stagings_;
  std::shared_ptr<SharedSegment> first_staging_, taken_;
  std::map<std::uint64_t, std::shared_ptr<SharedSegment>> mapped_;  ///< These are by token.
  std::vector<std::shared_ptr<SharedSegment>> layouts_, buffers_;
  unsigned own_ = 0;
  bool maps_buffers_ = true;
};

}  // namespace gradwire::mpi
