// What the histories of a process have done since it started.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>

namespace gradwire::nccl::history {

/// Why a block was sent neither as a reference nor as a delta.
enum class Reason : std::uint8_t {
  not_repeated,       ///< Nothing like it was sent before, as with gradients.
  warming_up,         ///< It is being stored, and gains from the next time on.
  repeats_rarely,     ///< It recurs too seldom to be worth its memory, as a checkpoint does.
  changed_too_much,   ///< Its delta was no smaller than the compressed block.
  no_memory,          ///< This rank's budget is used up.
  no_memory_at_peer,  ///< The receiver's budget is used up.
  no_control_socket,  ///< The socket is not open yet or has failed, or the peer has no history.
  peer_is_behind,     ///< The receiver has not acknowledged earlier blocks.
};
inline constexpr std::array kReasonNames{
    "not_repeated", "warming_up",        "repeats_rarely",    "changed_too_much",
    "no_memory",    "no_memory_at_peer", "no_control_socket", "peer_is_behind",
};

/// All values are bytes.
struct Statistics {
  std::array<std::atomic<std::uint64_t>, kReasonNames.size()> missed{};  ///< by Reason
  /// These were sent again on the control socket, and are part of no send's `wire_bytes`.
  std::atomic<std::uint64_t> resent = 0;
  /// These were given back because memory was short, or were reclaimed by the kernel.
  std::atomic<std::uint64_t> given_back = 0;
};

inline Statistics& statistics() {
  static Statistics values;
  return values;
}

}  // namespace gradwire::nccl::history
