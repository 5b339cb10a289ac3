// A rank's connections to the other ranks of its group, and the one thread that serves them.
//
// The rank listens on a single port. A connection to a peer opens when it is first needed, and only
// for a peer that presents the group's secret. The mesh's thread accepts sockets and moves bytes
// while the caller codes or computes. A group can have several channels, each with connections of
// its own, so that the messages of one never wait behind those of another.
#pragma once

#include <condition_variable>
#include <map>
#include <thread>

#include "transport/connection/allocating_receiver.h"
#include "transport/connection/sender.h"
#include "transport/setup/reverse_dialing.h"
#include "transport/sockets/descriptor_allowance.h"
#include "transport/sockets/poller.h"

namespace gradwire::transport {

/// One thread at a time may use a channel. close() and notify() are for any thread.
class Mesh {
 public:
  static constexpr unsigned kChannels = 2;

  struct Peer {
    Address address;
    unsigned min_sockets = 1;
    unsigned max_sockets = 1;
  };

  /// Listens on a free port of `local`. Throws Error(io) if that is not possible.
  Mesh(unsigned rank, unsigned world, const Endpoint& local, Options options, Allocator allocate);
  ~Mesh() { close(); }

  const Address& address() const noexcept { return local_.address; }
  /// Tells where each rank listens. It affects the connections that are not open yet.
  void set_peers(std::vector<Peer> peers);
  /// Has rank `to` open the sockets on which rank `from` sends to it. Both must call this after
  /// set_peers() and before they communicate. On other ranks it does nothing.
  void reverse(unsigned from, unsigned to);

  /// Queues a message, which `owner` keeps alive. With `writes_now`, this thread writes what the
  /// kernel takes at once, instead of waking the mesh's thread for it.
  std::shared_ptr<const Completion> send(unsigned channel, unsigned peer, ByteSpan message,
                                         std::shared_ptr<void> owner, bool writes_now);
  /// Lets `gradwire status` see that tensors travel here, and not only through NCCL.
  void announce_traffic();
  /// Returns the next complete message from a peer.
  std::optional<Arrival> take(unsigned channel, unsigned peer);

  /// Returns why open sends to a peer will never be done. A peer may exit once it has all that it
  /// needs, so a failure matters only to a caller that waits for that peer.
  std::optional<Error> send_failure(unsigned channel, unsigned peer);
  /// Returns why no further message will come from a peer. Call take() once more after it.
  std::optional<Error> receive_failure(unsigned channel, unsigned peer);

  /// Opens the connection to a peer if necessary.
  std::shared_ptr<Sender> sender(unsigned channel, unsigned peer);

  /// Counts a channel's events: messages that were sent or received, failures, and notify().
  std::uint64_t events(unsigned channel);
  /// Returns once the count differs from `seen`, or at the deadline.
  void await_event(unsigned channel, std::uint64_t seen, Clock::time_point deadline);
  void notify(unsigned channel);

  /// Ends the thread and closes all sockets. The kernel still delivers the sends that are done.
  void close();

 private:
  /// A connection as the mesh's thread sees it.
  struct Served {
    std::shared_ptr<Connection> connection;
    unsigned channel = 0;
    std::size_t watched_begin = 0, watched_end = 0;  ///< positions in the poller
    std::uint64_t events = 0;                        ///< that have been announced
  };

  unsigned key(unsigned channel, unsigned peer) const noexcept { return channel * world_ + peer; }
  std::shared_ptr<AllocatingReceiver> receiver(unsigned channel, unsigned peer);
  // These need the mutex.
  Endpoint endpoint_of(unsigned peer) const;
  const std::shared_ptr<ReverseSockets>& reverse_sockets(unsigned key);
  void add_to_receiver(unsigned key, GreetedSocket greeted);

  void serve() noexcept;
  bool serve_once(std::vector<Served>& served);
  void accept();
  void dial_for_senders();
  void set_failure(std::optional<Error>& field, std::optional<Error> error);

  unsigned rank_, world_;
  DescriptorAllowance descriptors_;
  std::shared_ptr<Context> context_;
  Allocator allocate_;
  std::unique_ptr<Listener> listener_;
  Endpoint local_;
  Poller poller_;
  Clock::time_point next_round_;  ///< in which all connections get a step, ready or not
  bool can_accept_ = true;

  std::mutex mutex_;  ///< guards the fields below
  std::vector<Peer> peers_;
  std::map<unsigned, std::shared_ptr<Sender>> senders_;
  std::map<unsigned, std::shared_ptr<AllocatingReceiver>> receivers_;
  std::map<unsigned, std::shared_ptr<ReverseSockets>> reverse_sockets_;
  std::map<unsigned, ReverseDialer> reverse_dialers_;
  std::vector<Served> new_connections_;
  std::array<std::uint64_t, kChannels> events_{};
  std::array<std::condition_variable, kChannels> has_event_;
  std::optional<Error> accept_failure_;  ///< lasts until a socket can be accepted again
  std::optional<Error> failure_;         ///< of the whole mesh

  std::atomic<bool> has_traffic_ = false;
  std::once_flag closing_;
  std::thread thread_;
};

}  // namespace gradwire::transport
