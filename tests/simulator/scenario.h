// A scenario with faults: what two processes do, and what happens to them. The seed draws all of
// it.
#pragma once

#include <memory>
#include <optional>

#include "machine.h"
#include "plugin_process.h"

namespace gradwire::simulator {

/// With this budget, the histories of all flows and rounds fit.
inline constexpr std::size_t kAmpleSegments = 64;

struct Message {
  std::shared_ptr<const Bytes> bytes;
  bool is_repeat = false;  ///< The connection may have carried it, or something like it, before.
  bool is_polled = false;
  Time send_delay{}, receive_delay{};
};

/// One connection. Like NCCL, each end keeps a few requests open and tests the oldest.
struct Flow {
  int sender = 0;
  std::vector<Message> messages;
  std::size_t open_sends = 1, open_receives = 1;
  /// NCCL's sockets could hold these messages. Their receives wait until all their sends are done.
  std::size_t buffered_begin = 0, buffered_end = 0;
  /// The messages from here on are random, and are sent once all earlier ones have arrived. No
  /// piece can be lost then, so the receiver has no reason to read ahead of its receives.
  std::size_t tail_begin = SIZE_MAX;
};

struct Fault {
  enum class Kind : std::uint8_t {
    lost_pages,
    memory_shortage,
    freeze,
    control_reset,
    // The following ones may fail connections.
    data_reset,
    death,
    abort_with_frozen_peer,
  };
  Kind kind = Kind::lost_pages;
  int process = 0;
  /// It strikes `delay` after this many sends and receives are done.
  std::size_t completions = 0;
  Time delay{}, duration{};
};

/// The life of one communicator. The next one may continue its histories.
struct Round {
  std::vector<Flow> flows;
  std::vector<Fault> faults;
  /// This process exits, without closing anything, as soon as its last request is done.
  std::optional<int> exiting_process;
};

struct Scenario {
  MachineSettings machine;
  PerProcess<ProcessSettings> processes;
  std::vector<Round> rounds;
};

Scenario draw_scenario(Seed& seed);

}  // namespace gradwire::simulator
