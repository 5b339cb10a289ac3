// What the tasks of a channel keep there, so that a small one allocates nothing.
#pragma once

#include <list>

#include "mpi/collectives/allreduce_plan.h"
#include "mpi/collectives/way_choice.h"
#include "mpi/control/attendance.h"
#include "mpi/control/ballot.h"

namespace gradwire::mpi {

/// What the calls with one signature share.
struct CallPlan {
  std::uint64_t signature = 0;
  std::vector<AllreducePlan> runs;  ///< They lie one behind the other in the buffer.
};

/// A transaction that has had a choice.
struct Timed {
  WayChoice* choice = nullptr;
  Way way = Way::fragments;
  Pace pace = {};  // NOLINT(*-redundant-member-init)
};

struct ChannelState {
  struct Running {
    Collective* collective = nullptr;
    std::unique_ptr<Collective> owned;
    std::size_t id = 0;
  };

  /// The communicator is connected, and must outlive it.
  explicit ChannelState(const Communicator& communicator) : context(communicator) {}

  Context context;
  /// All ranks have the same ones, with the last used in front, and drop them after a failure.
  std::list<CallPlan> plans;
  std::map<WayChoice::Kind, WayChoice> choices;
  Timed last;  ///< The next opening vote compares its times.

  // These belong to the current transaction.
  std::vector<Running> running;
  Ballot opening;  ///< It is the result of the vote.
  Attendance attendance;
  /// A rank that has joined has cast its opening ballot, and has since learned what the call is.
  bool is_briefed = false;
  std::vector<std::uint64_t> closing;
};

}  // namespace gradwire::mpi
