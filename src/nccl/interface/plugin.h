// The plugin's state, and NCCL's calls in terms of the transport.
#pragma once

#include <list>
#include <map>

#include "nccl/interface/devices.h"
#include "nccl/interface/interface.h"
#include "nccl/reporting/report.h"
#include "nccl/selection/settings.h"
#include "transport/connection/listening_receiver.h"
#include "transport/connection/sender.h"

namespace gradwire::nccl {

struct Link;

/// An open send or receive. NCCL holds a pointer to it until test() reports it as done.
struct Request {
  Link* link = nullptr;
  std::shared_ptr<const transport::Completion> completion;
};

/// One of NCCL's connections. It has either a sender or a receiver.
struct Link {
  std::unique_ptr<transport::Sender> sender;
  std::unique_ptr<transport::ListeningReceiver> receiver;
  std::list<Request> requests;
  Result failure = Result::success;  ///< of the first test that failed
};

/// Different links may be used by different threads at once. All functions throw Error. It must
/// never be destroyed, because its thread does not end.
class Plugin {
 public:
  /// Reads the settings and finds the devices. Throws Error(unsupported) if the plugin leaves the
  /// job to another transport. NCCL calls it again after its last communicator is gone.
  void initialize(int nccl_version);
  /// Initializes the plugin unless another communicator is using it. All ranks of the
  /// communicator have the same `id`.
  void add_communicator(std::uint64_t id, int nccl_version);
  void remove_communicator();

  int device_count();
  DeviceProperties properties(int device);

  /// Returns a link that accept() completes.
  std::unique_ptr<Link> listen(int device, std::span<std::uint8_t, kHandleBytes> handle);
  /// These return null until the set-up is complete.
  std::unique_ptr<Link> connect(int device, std::span<const std::uint8_t, kHandleBytes> handle);
  std::unique_ptr<Link> accept(Link& listener);
  void close(std::unique_ptr<Link> link);

  /// `needs_peer` is that of transport::SendOptions.
  static Request* send(Link& link, ByteSpan message, bool needs_peer);
  static Request* receive(Link& link, std::span<std::uint8_t> buffer);
  /// Advances the request's link. Once the request is done, frees it and returns the message's
  /// size.
  std::optional<std::size_t> test(Request& request);
  /// Makes it safe to free the memory of open requests.
  static void release_memory(Link& link);

  Report& report() noexcept { return report_; }

 private:
  const Device& device_at(int index) const GRADWIRE_REQUIRES(mutex_);
  std::shared_ptr<transport::Context> shared_context() GRADWIRE_REQUIRES(mutex_);
  const std::shared_ptr<history::Monitor>& shared_monitor() GRADWIRE_REQUIRES(mutex_);
  void start_background_thread();
  void serve_idle_receivers();
  /// Closes optional sockets if the job is running out of descriptors.
  void return_descriptors();
  void add_link(Link& link);

  Mutex communicators_mutex_;  ///< locked before `mutex_`
  std::size_t communicators_ GRADWIRE_GUARDED_BY(communicators_mutex_) = 0;
  Mutex mutex_;
  Settings settings_ GRADWIRE_GUARDED_BY(mutex_);
  std::vector<Device> devices_ GRADWIRE_GUARDED_BY(mutex_);
  /// The links own it, so the threads and buffers go away with the last of them.
  std::weak_ptr<transport::Context> context_ GRADWIRE_GUARDED_BY(mutex_);
  /// It outlives the links, so that a communicator can continue the history of an earlier one.
  std::shared_ptr<history::Monitor> monitor_ GRADWIRE_GUARDED_BY(mutex_);
  int monitor_process_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  /// NCCL repeats connect() with the same handle, whose secret finds the attempt again.
  std::map<transport::Secret, std::unique_ptr<transport::Sender>> connecting_
      GRADWIRE_GUARDED_BY(mutex_);
  std::size_t open_links_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::shared_ptr<transport::KnownPeers> peers_ = std::make_shared<transport::KnownPeers>();
  Mutex links_mutex_;  ///< locked after `mutex_`, and before that of any connection
  std::vector<Link*> links_ GRADWIRE_GUARDED_BY(links_mutex_);  ///< the open ones, oldest first
  Report report_;
};

}  // namespace gradwire::nccl
