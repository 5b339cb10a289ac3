// What the histories of a process share: the memory, and a thread that watches over it.
//
// NCCL calls the plugin only while messages are open. Memory often runs short at other times, such
// as while a checkpoint is gathered, and a peer may ask for lost blocks after a send is done.
#pragma once

#include <condition_variable>
#include <thread>

#include "nccl/history/registry.h"

namespace gradwire::nccl::history {

class Monitor {
 public:
  /// One end of a connection.
  class Client {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
   public:
    virtual ~Client() = default;
    /// Is called at every interval.
    virtual void check(const Pressure& pressure) = 0;
    /// Reads and writes notices. Returns whether more are likely to follow at once.
    virtual bool serve() = 0;
    /// Is called repeatedly before the end. Returns whether the peer can do without this end now,
    /// or has stopped answering.
    virtual bool try_settle() = 0;
  };

  explicit Monitor(Settings settings) : budget_(std::move(settings)) {}
  ~Monitor();
  Monitor(const Monitor&) = delete;
  Monitor& operator=(const Monitor&) = delete;
  Monitor(Monitor&&) = delete;
  Monitor& operator=(Monitor&&) = delete;

  Budget& budget() noexcept { return budget_; }
  SegmentPool& pool() noexcept { return pool_; }
  Registry& registry() noexcept { return registry_; }

  /// Returns false if no thread can be started.
  bool watch(Client& client);
  /// Waits for the client to settle. Afterwards it is not called any more.
  void forget(Client& client);
  /// Waits for all clients to settle. A process calls this before it exits.
  void settle();

 private:
  void run();
  void check(transport::Clock::duration elapsed);

  Budget budget_;
  SegmentPool pool_{budget_};
  Registry registry_{pool_};
  std::mutex mutex_;
  std::condition_variable has_stopped_;
  bool is_stopping_ = false;
  std::set<Client*> clients_;
  std::thread thread_;
};

}  // namespace gradwire::nccl::history
