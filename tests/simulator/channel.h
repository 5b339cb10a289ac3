// One of NCCL's connections, on the plugin or on a model of NCCL's own sockets.
#pragma once

#include "program.h"

namespace gradwire::simulator {

/// A part of an operation's tensor, which NCCL hands to its transport as one message.
struct Slice {
  const Operation* operation = nullptr;
  std::size_t offset = 0;
  std::size_t bytes = 0;
};

/// Each rank uses only the functions of its own end. None of them blocks.
class Channel {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  virtual ~Channel() = default;
  /// These return whether the end is connected.
  virtual bool connect() = 0;
  virtual bool accept() = 0;
  virtual void send(const Slice& slice) = 0;
  virtual void receive(const Slice& slice) = 0;
  /// These return whether the oldest open request is done, and then forget it.
  virtual bool test_send() = 0;
  virtual bool test_receive() = 0;
  virtual void close_sender() = 0;
  virtual void close_receiver() = 0;
};

/// The plugin's sends in one step of a program.
struct StepBytes {
  std::size_t sent = 0;
  std::size_t from_history = 0;
  std::size_t repeated = 0;
};

/// The sockets of one of NCCL's own connections, and the helper threads at each end.
struct PlainSockets {
  std::size_t count = 1;
  std::size_t sending_helpers = 0;
  std::size_t receiving_helpers = 0;
};

std::unique_ptr<Channel> make_socket_channel(Machine& machine, const PlainSockets& sockets = {});
/// Checks every byte that arrives, and adds its sends to `steps`.
std::unique_ptr<Channel> make_plugin_channel(Machine& machine, int sender,
                                             const PluginProcess& sending,
                                             const PluginProcess& receiving,
                                             std::vector<StepBytes>& steps);

}  // namespace gradwire::simulator
