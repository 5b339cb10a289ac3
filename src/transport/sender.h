// The sending end of a connection.
//
// A message is cut into pieces. Each piece is prepared (coded if that pays, and hashed), waits in a
// short queue, and goes to the next socket that has space. Pieces leave the queue in order, so on
// each socket a message's pieces precede those of later messages.
#pragma once

#include <deque>

#include "transport/coding_rule.h"
#include "transport/connection.h"
#include "transport/descriptor_allowance.h"
#include "transport/handshake.h"
#include "transport/link_meter.h"
#include "transport/socket_count.h"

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
  ~Sender() override { pause_workers(); }
  Sender(const Sender&) = delete;
  Sender& operator=(const Sender&) = delete;
  Sender(Sender&&) = delete;
  Sender& operator=(Sender&&) = delete;

  /// Advances the set-up and returns whether it is complete. Throws Error if it has failed. Steps
  /// advance it too.
  bool connect();

  /// Queues a message. `data` must stay unchanged until the send is done, which it is when the
  /// kernel has all of it. Throws Error(limit) from 2 GiB on.
  std::shared_ptr<const Completion> send(ByteSpan data, SendOptions options = {});

  /// The number of sockets that currently get pieces.
  unsigned sockets_in_use();
  /// The same, including those that are being opened.
  unsigned sockets_wanted();
  /// The shortest round trip that TCP has seen, or 0.
  double min_round_trip_s();
  /// For an owner that codes its messages itself: the meter gets samples of the link from now on.
  void report_waits_to(const std::shared_ptr<WaitMeter>& meter);
  /// Whether steps have nothing to do until the next send.
  bool is_idle();

 private:
  struct Message {
    Completion completion;
    ByteSpan data;
    SendOptions options;
    std::uint64_t number = 0;
    TransportHeader next;  ///< the header of the first piece that is not in the queue yet
    std::size_t unwritten_pieces = 0;
    Clock::time_point written_at;
  };

  struct Piece {
    std::shared_ptr<Message> message;
    std::size_t message_bytes = 0;  ///< that it covers
    std::size_t count = 1;          ///< includes the pieces that were appended to its payload
    bool is_prepared = false;
    HeaderBytes header{};
    ByteSpan payload;  ///< lies in `buffer` if coded, and otherwise in the message
    Buffer buffer;
    std::size_t written = 0;
  };

  /// A socket and the piece that it is writing.
  struct Lane {
    Socket socket;
    std::unique_ptr<Piece> piece;
    TcpState state;
    bool is_busy = false;  ///< a thread is writing to it
  };

  bool advance(Lock& lock) override;
  bool watch_sockets(Poller& poller) override;
  void shut_down_sockets() noexcept override;
  void check_liveness();

  bool can_prepare() const;
  void prepare_piece(Lock& lock);
  void encode(Piece& piece, const OutgoingPiece& outgoing, TransportHeader& header, Lock& lock);
  void choose_effort(OutgoingPiece& piece, Message& message);
  bool complete_messages();
  void measure_link();
  std::uint8_t choose_piece_shift(std::size_t message_bytes) const;

  bool is_holding_back() const;
  bool may_have_drained() const;
  bool has_work_for(std::size_t lane) const;
  bool write_pieces(Lock& lock);
  std::unique_ptr<Piece> take_pieces();
  bool write_to(Lane& lane, Lock& lock);

  bool connect_first_socket();
  void add_lane(Socket socket);
  void adjust_sockets();
  void add_sockets();
  void add_control_socket();

  Endpoint endpoint_;
  std::unique_ptr<Encoder> encoder_ = context().codec().make_encoder();  ///< may be null
  /// These mark the first socket and the control socket in their greetings.
  Options first_options_ = options(), control_options_ = options();
  std::vector<std::shared_ptr<Message>> written_;  ///< The encoder still refers to these.
  std::vector<Dialer> dialers_;
  std::optional<Dialer> control_dialer_;
  bool wants_control_socket_, has_control_socket_ = false;
  DescriptorAllowance control_descriptor_{wants_control_socket_ ? 1U : 0U};
  /// The control socket is dialed once this many bytes have been queued.
  std::uint64_t control_socket_position_ = options().min_striped_bytes;
  std::vector<std::unique_ptr<Lane>> lanes_;
  std::size_t lanes_in_use_ = 1;  ///< new pieces go to this many of the first lanes
  std::size_t next_lane_ = 0;
  bool is_long_path_ = false;
  bool waits_for_encoder_ = false;
  bool has_large_messages_ = false;
  bool is_backed_up_ = false;  ///< a socket has been full since the sender last ran out of data
  std::size_t unfinished_messages_ = 0;
  std::size_t unwritten_bytes_ = 0;  ///< of the messages, before coding
  std::uint64_t next_message_ = 0;
  std::uint64_t queued_bytes_ = 0;  ///< of all messages so far, before coding
  std::uint64_t written_bytes_ = 0;
  std::deque<std::shared_ptr<Message>> messages_;  ///< those with pieces that are not queued yet
  std::deque<std::unique_ptr<Piece>> queue_;
  Clock::time_point next_liveness_check_;
  LinkMeter link_meter_;
  std::shared_ptr<WaitMeter> wait_meter_;  ///< null if no decision depends on it
  WaitMeter::Mark wait_mark_;
  CodingRule coding_rule_{options().compression};
  PerStrongCoder<StrongCodingRule> strong_rules_;
  SocketCount socket_count_{1, 1};
};

}  // namespace gradwire::transport
