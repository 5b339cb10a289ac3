// The sending end of a connection.
//
// A message is cut into pieces. Each piece is prepared (coded if that pays, and hashed), waits in a
// short queue, and goes to the next socket that has space. Pieces leave the queue in order, so on
// each socket a message's pieces precede those of later messages.
//
// A piece that depends on the receiver's history keeps its send open until the receiver has
// acknowledged the message, or until the piece has been repeated without the history. A send that
// is done therefore needs nothing more from this process: docs/spec/history.md, section 4.
// WaitingRule decides where that wait pays.
#pragma once

#include <deque>
#include <map>

#include "transport/connection/connection.h"
#include "transport/link/link_meter.h"
#include "transport/policy/lone_messages.h"
#include "transport/policy/waiting_rule.h"
#include "transport/setup/control_dialer.h"
#include "transport/setup/data_dialer.h"

namespace gradwire::transport {

struct SendOptions {
  /// The application reads the receive buffer before the receive is done. Each piece is then
  /// verified before it touches that buffer, and is stored in ascending 8-byte words.
  bool is_polled = false;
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
  /// For an owner that codes its messages itself: the meter gets samples of the link from now on.
  void report_waits_to(const std::shared_ptr<WaitMeter>& meter);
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
    std::size_t written = 0;
  };

  /// A socket and the piece that it is writing.
  struct Lane {
    Socket socket;
    std::unique_ptr<Piece> piece;
    TcpState state;
    std::size_t unsent_limit = 0;
    bool is_busy = false;  ///< a thread is writing to it
  };

  bool advance() override GRADWIRE_REQUIRES(mutex_);
  bool watch_sockets(Poller& poller) override GRADWIRE_REQUIRES(mutex_);
  void shut_down_sockets() noexcept override GRADWIRE_REQUIRES(mutex_);

  bool can_prepare() const GRADWIRE_REQUIRES(mutex_);
  void prepare_piece() GRADWIRE_REQUIRES(mutex_);
  void encode(Piece& piece, TransportHeader& header) GRADWIRE_REQUIRES(mutex_);
  void choose_effort(OutgoingPiece& piece, Message& message) GRADWIRE_REQUIRES(mutex_);
  void choose_history_use(OutgoingPiece& piece) GRADWIRE_REQUIRES(mutex_);
  LinkSample sample_link() GRADWIRE_REQUIRES(mutex_);
  void measure_link() GRADWIRE_REQUIRES(mutex_);
  std::uint8_t choose_piece_shift(std::size_t message_bytes) const GRADWIRE_REQUIRES(mutex_);

  bool is_holding_back() const GRADWIRE_REQUIRES(mutex_);
  bool may_have_drained() const GRADWIRE_REQUIRES(mutex_);
  bool has_work_for(std::size_t lane) const GRADWIRE_REQUIRES(mutex_);
  bool write_pieces() GRADWIRE_REQUIRES(mutex_);
  std::unique_ptr<Piece> take_pieces() GRADWIRE_REQUIRES(mutex_);
  bool write_to(Lane& lane) GRADWIRE_REQUIRES(mutex_);

  bool complete_messages() GRADWIRE_REQUIRES(mutex_);
  bool read_replies() GRADWIRE_REQUIRES(mutex_);
  void repeat(std::shared_ptr<Message> message, std::uint32_t index) GRADWIRE_REQUIRES(mutex_);
  bool is_awaiting_reply() const GRADWIRE_REQUIRES(mutex_);
  WaitingRule::Situation situation() const GRADWIRE_REQUIRES(mutex_);
  bool await_receiver() GRADWIRE_REQUIRES(mutex_);
  void watch_receiver(Clock::time_point now) GRADWIRE_REQUIRES(mutex_);
  bool check_liveness() GRADWIRE_REQUIRES(mutex_);
  bool finish_after_failure() GRADWIRE_REQUIRES(mutex_);

  bool connect_first_socket() GRADWIRE_REQUIRES(mutex_);
  void start_history(std::uint32_t owner, double round_trip_s) GRADWIRE_REQUIRES(mutex_);
  void add_lane(Socket socket) GRADWIRE_REQUIRES(mutex_);
  void adjust_sockets() GRADWIRE_REQUIRES(mutex_);
  bool lacks_sockets() const GRADWIRE_REQUIRES(mutex_);
  void limit_unsent() GRADWIRE_REQUIRES(mutex_);

  Endpoint endpoint_;
  std::unique_ptr<Encoder> encoder_ = context().codec().make_encoder();  ///< may be null
  /// It is absent unless both ends have a history.
  std::optional<ControlDialer> control_ GRADWIRE_GUARDED_BY(mutex_);
  DataDialer dialer_ GRADWIRE_GUARDED_BY(mutex_);
  std::vector<std::unique_ptr<Lane>> lanes_ GRADWIRE_GUARDED_BY(mutex_);
  DescriptorAllowance extra_lanes_ GRADWIRE_GUARDED_BY(mutex_);  ///< beyond NCCL's number
  /// New pieces go to this many of the first lanes.
  std::size_t lanes_in_use_ GRADWIRE_GUARDED_BY(mutex_) = 1;
  std::size_t next_lane_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  bool is_long_path_ GRADWIRE_GUARDED_BY(mutex_) = false;
  bool has_large_messages_ GRADWIRE_GUARDED_BY(mutex_) = false;
  /// A socket has been full since the sender last ran out of data.
  bool is_backed_up_ GRADWIRE_GUARDED_BY(mutex_) = false;

  std::deque<std::shared_ptr<Message>> open_ GRADWIRE_GUARDED_BY(mutex_);
  /// These open sends have pieces that are not in the queue yet.
  std::deque<std::shared_ptr<Message>> unqueued_ GRADWIRE_GUARDED_BY(mutex_);
  std::deque<std::pair<std::shared_ptr<Message>, std::uint32_t>> unqueued_repeats_
      GRADWIRE_GUARDED_BY(mutex_);
  std::deque<std::unique_ptr<Piece>> queue_ GRADWIRE_GUARDED_BY(mutex_);
  std::uint64_t next_message_ GRADWIRE_GUARDED_BY(mutex_) = 0;
  std::uint64_t queued_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< of all messages, before coding
  std::uint64_t unwritten_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;  ///< a part of those
  std::uint64_t written_bytes_ GRADWIRE_GUARDED_BY(mutex_) = 0;

  /// What the sender knows about its receiver.
  struct ReceiverState {
    std::uint32_t history_owner = 0;
    std::uint64_t complete_messages = 0;
    std::uint64_t acknowledged_bytes = 0;  ///< by TCP
    Clock::time_point last_progress, next_check, next_liveness_check;
    bool is_stalled = false;  ///< Its kernel takes no more bytes.
    bool is_late = false;     ///< It owes an acknowledgment, and the sender has stopped waiting.
    double arrival_s_per_byte = 0;
    int failure = 0;  ///< the first IoResult::error of a data socket
  } receiver_ GRADWIRE_GUARDED_BY(mutex_);
  WaitingRule waiting_rule_ GRADWIRE_GUARDED_BY(mutex_);

  LinkMeter link_meter_ GRADWIRE_GUARDED_BY(mutex_);
  /// It is null if no decision depends on it.
  std::shared_ptr<WaitMeter> wait_meter_ GRADWIRE_GUARDED_BY(mutex_);
  WaitMeter::Mark wait_mark_ GRADWIRE_GUARDED_BY(mutex_);
  LoneMessages lone_messages_ GRADWIRE_GUARDED_BY(mutex_);
  CodingRule coding_rule_ GRADWIRE_GUARDED_BY(mutex_){options().compression};
  PerStrongCoder<StrongCodingRule> strong_rules_ GRADWIRE_GUARDED_BY(mutex_);
  SocketCount socket_count_ GRADWIRE_GUARDED_BY(mutex_){1, 1};
};

}  // namespace gradwire::transport
