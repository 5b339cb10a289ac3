// The sending end of a connection.
//
// A message is cut into pieces. Each piece is prepared (coded if that pays, and hashed), waits in a
// short queue, and goes to the next socket that has space. Pieces leave the queue in order, so on
// each socket a message's pieces precede those of later messages.
//
// A piece that depends on the receiver's history keeps its send open until the receiver has
// acknowledged the message, or until the piece has been repeated without the history. A send that
// is done therefore needs nothing more from this process: docs/spec/history.md, section 4.
//
// This class keeps the protocol. Every choice that only affects the speed is left to SendPolicy.
#pragma once

#include <deque>
#include <map>

#include "transport/connection/connection.h"
#include "transport/policy/send_policy.h"
#include "transport/setup/control_dialer.h"
#include "transport/setup/data_dialer.h"

namespace gradwire::transport {

struct SendOptions {
  /// The application reads the receive buffer before the receive is done. Each piece is then
  /// verified before it touches that buffer, and is stored in ascending 8-byte words.
  bool is_polled = false;
  /// The send belongs to an operation that cannot end before the peer has joined it. A wrong value
  /// only costs time.
  bool needs_peer = false;
  /// Keeps the data alive for as long as the connection needs it.
  std::shared_ptr<void> owner = nullptr;
};

class Sender final : public Connection {
 public:
  Sender(std::shared_ptr<Context> context, const Endpoint& endpoint);
  /// Abandons open messages. The kernel still delivers those that are done.
  ~Sender() override;

  /// Advances the set-up and returns whether it is complete. Throws Error if it has failed. Steps
  /// advance it too.
  bool connect();

  /// Queues a message. `data` must stay unchanged until the send is done, which it is when the
  /// kernel or the receiver has all of it. Throws Error(limit) from 2 GiB on.
  std::shared_ptr<const Completion> send(ByteSpan data, SendOptions options = {});

  /// The number of sockets that currently get pieces.
  unsigned sockets_in_use();
  /// The same, including those that are being opened.
  unsigned sockets_wanted();
  /// Whether the sender needs more traffic to decide on that number.
  bool is_choosing_sockets();
  /// The shortest round trip that TCP has seen, or 0.
  double min_round_trip_s();
  /// Whether steps have nothing to do until the next send.
  bool is_idle();
  /// Closes the control socket until descriptors are plentiful again, and returns how many that has
  /// freed. Any thread may call it.
  std::size_t give_way();

 private:
  struct Dependency {
    std::size_t bytes = 0;  ///< that the history has replaced
    std::size_t payload_bytes = 0;
  };

  struct Message {
    Completion completion;
    ByteSpan data;
    SendOptions options;
    std::uint64_t number = 0;
    TransportHeader next;  ///< the header of the first piece that is not in the queue yet
    std::size_t unwritten_pieces = 0, unwritten_repeats = 0;
    /// The pieces that depend on the history and are not being repeated, by their index.
    std::map<std::uint32_t, Dependency> dependent;
  };

  struct Piece {
    std::shared_ptr<Message> message;
    std::size_t message_bytes = 0;  ///< that it covers
    std::size_t count = 1;          ///< includes the pieces that were appended to its payload
    bool is_prepared = false, is_repeat = false;
    HeaderBytes header{};
    ByteSpan payload;  ///< lies in `buffer` if coded or repeated, and otherwise in the message
    Buffer buffer;
    /// The header of this empty message follows the payload in the same write, unless it is null.
    std::unique_ptr<Piece> follower;
    std::size_t written = 0;
  };

  /// A socket and the piece that it is writing.
  struct Lane {
    Socket socket;
    std::unique_ptr<Piece> piece;
    TcpState state;  ///< from the last sample, but with the current unacknowledged bytes
    std::uint64_t written_bytes = 0;
    std::size_t unsent_limit = 0;
    bool is_busy = false;  ///< a thread is writing to it
  };

  bool advance(Role role) override GRADWIRE_REQUIRES(mutex_);
  bool watch_sockets(Poller& poller) override GRADWIRE_REQUIRES(mutex_);
  void shut_down_sockets() noexcept override GRADWIRE_REQUIRES(mutex_);

  bool prepare_and_write() GRADWIRE_REQUIRES(mutex_);
  std::size_t queue_space() const GRADWIRE_REQUIRES(mutex_);
  std::size_t preparable_pieces() const GRADWIRE_REQUIRES(mutex_);
  bool can_prepare() const GRADWIRE_REQUIRES(mutex_);
  void prepare_piece() GRADWIRE_REQUIRES(mutex_);
  void encode(Piece& piece, OutgoingPiece& outgoing, TransportHeader& header)
      GRADWIRE_REQUIRES(mutex_);

  bool has_work_for(std::size_t lane) const GRADWIRE_REQUIRES(mutex_);
  Socket::Set writable_lanes() GRADWIRE_REQUIRES(mutex_);
  Socket::Set poll_lanes(std::size_t max_free_lanes) GRADWIRE_REQUIRES(mutex_);
  bool write_pieces() GRADWIRE_REQUIRES(mutex_);
  std::unique_ptr<Piece> take_pieces() GRADWIRE_REQUIRES(mutex_);
  bool write_to(Lane& lane) GRADWIRE_REQUIRES(mutex_);

  bool complete_messages() GRADWIRE_REQUIRES(mutex_);
  bool read_replies() GRADWIRE_REQUIRES(mutex_);
  void on_done(const Reply& reply) GRADWIRE_REQUIRES(mutex_);
  void repeat(std::shared_ptr<Message> message, std::uint32_t index) GRADWIRE_REQUIRES(mutex_);
  bool is_awaiting_reply() const GRADWIRE_REQUIRES(mutex_);
  bool await_receiver() GRADWIRE_REQUIRES(mutex_);
  bool check_liveness() GRADWIRE_REQUIRES(mutex_);
  bool finish_after_failure() GRADWIRE_REQUIRES(mutex_);

  bool connect_first_socket() GRADWIRE_REQUIRES(mutex_);
  void start_history(std::uint32_t owner) GRADWIRE_REQUIRES(mutex_);
  void add_lane(Socket socket) GRADWIRE_REQUIRES(mutex_);
  void adjust_sockets() GRADWIRE_REQUIRES(mutex_);
  void limit_unsent() GRADWIRE_REQUIRES(mutex_);

  SendPolicy::Situation situation() const GRADWIRE_REQUIRES(mutex_);
  void sample_link(SendPolicy::Sampling reason) GRADWIRE_REQUIRES(mutex_);
  /// Only the plugin has an encoder. A group codes its messages itself.
  bool replaces_nccl() const noexcept { return encoder_ != nullptr; }

  Endpoint endpoint_;
  std::unique_ptr<Encoder> encoder_ = context().codec().make_encoder();  ///< may be null
  /// It is absent unless both ends have a history.
  std::optional<ControlDialer> control_ GRADWIRE_GUARDED_BY(mutex_);
  DataDialer dialer_ GRADWIRE_GUARDED_BY(mutex_);
  std::vector<std::unique_ptr<Lane>> lanes_ GRADWIRE_GUARDED_BY(mutex_);
  DescriptorAllowance extra_lanes_ GRADWIRE_GUARDED_BY(mutex_);  ///< beyond NCCL's number
  std::size_t next_lane_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  bool is_sampling_ GRADWIRE_GUARDED_BY(mutex_) = false;

  std::deque<std::shared_ptr<Message>> open_ GRADWIRE_GUARDED_BY(mutex_);
  /// These open sends have pieces that are not in the queue yet.
  std::deque<std::shared_ptr<Message>> unqueued_ GRADWIRE_GUARDED_BY(mutex_);
  std::deque<std::pair<std::shared_ptr<Message>, std::uint32_t>> unqueued_repeats_
      GRADWIRE_GUARDED_BY(mutex_);
  std::deque<std::unique_ptr<Piece>> queue_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint64_t next_message_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::uint64_t queued_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< of all messages, before coding
  std::uint64_t written_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;

  /// What the sender knows about its receiver.
  struct ReceiverState {
    std::uint32_t history_owner = 0;
    std::uint64_t complete_messages = 0;
    Clock::time_point next_liveness_check;
    int failure = 0;  ///< the first IoResult::error of a data socket
  } receiver_ GRADWIRE_GUARDED_BY(mutex_);
  SendPolicy policy_ GRADWIRE_GUARDED_BY(mutex_){options(), replaces_nccl()};
};

}  // namespace gradwire::transport
