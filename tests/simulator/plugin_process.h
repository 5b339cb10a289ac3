// What the plugin's connections share in one simulated process.
#pragma once

#include "machine.h"
#include "transport/connection/context.h"

namespace gradwire::simulator {

struct ProcessSettings {
  transport::Options options;
  std::size_t budget_segments = 0;  ///< 0 turns the history off
  std::chrono::seconds lifetime{};
};

class PluginProcess {
 public:
  /// The processes of a node share `waiting`.
  PluginProcess(Machine& machine, const ProcessSettings& settings,
                std::shared_ptr<transport::WaitingReceivers> waiting =
                    std::make_shared<transport::WaitingReceivers>());
  ~PluginProcess() = default;
  PluginProcess(const PluginProcess&) = delete;
  PluginProcess& operator=(const PluginProcess&) = delete;
  PluginProcess(PluginProcess&&) = delete;
  PluginProcess& operator=(PluginProcess&&) = delete;

  const std::shared_ptr<transport::Context>& context() const { return context_; }
  void run_short_of_memory(Time duration) { short_until_ = scheduler_->now() + duration; }
  /// Counts the pieces that its receivers could not restore from their history.
  std::size_t lost_pieces() const { return lost_pieces_; }
  /// Returns the name under which its peers remember it, once it has had a receiver.
  std::uint32_t name() const { return name_; }

 private:
  const Scheduler* scheduler_;
  Time short_until_{};
  std::size_t lost_pieces_ = 0;
  std::uint32_t name_ = 0;
  std::shared_ptr<transport::Context> context_;
};

/// Returns the plugin's own counters of rare events, which run on from seed to seed.
Events read_statistics();

}  // namespace gradwire::simulator
