// All decisions of a sender, behind one interface of events.
//
// The sender reports what has happened, and asks what to do. The policy passes each event on to the
// estimate of the link and to these rules:
//
//   EffortRule     which coders run on a piece
//   HintRule       whether NCCL's operation makes waiting for the receiver's history free
//   WaitingRule    otherwise, whether a piece may depend on that history, and how long it waits
//   SocketCount    how many sockets carry the pieces
//
// It has no clock, socket or lock, and no decision affects what the receiver gets. All times are in
// seconds.
#pragma once

#include "transport/link/wait_meter.h"
#include "transport/policy/effort_rule.h"
#include "transport/policy/hint_rule.h"
#include "transport/policy/known_peers.h"
#include "transport/policy/lone_messages.h"
#include "transport/policy/socket_count.h"
#include "transport/policy/waiting_rule.h"

namespace gradwire::transport {

class SendPolicy {
 public:
  /// A smaller piece is not worth a look at the link, or another thread.
  static constexpr std::size_t kMinLargeBytes = std::size_t{8} << 10U;

  using Situation = WaitingRule::Situation;

  /// Says why the policy has asked for a sample of the link.
  enum class Sampling : std::uint8_t {
    none,
    regular,   ///< Pieces are being sent.
    backlog,   ///< The history needs to know what lies ahead of a reply.
    receiver,  ///< The sender is waiting, and wants to know whether the receiver still reads.
  };

  /// Describes this process.
  struct Load {
    double threads = 1;  ///< that can work at once
    int busy_senders = 1;
    bool is_overloaded = false;
  };

  struct ReceiverReport {
    double arrival_s_per_byte = 0;    ///< 0 on a fast path
    unsigned overloaded_threads = 0;  ///< Unless this is 0, so many threads cannot keep up.
  };

  /// A sender that `replaces_nccl` must never wait where the socket transport of NCCL would not.
  SendPolicy(const Options& options, bool replaces_nccl);
  ~SendPolicy() = default;
  SendPolicy(const SendPolicy&) = delete;
  SendPolicy& operator=(const SendPolicy&) = delete;
  SendPolicy(SendPolicy&&) = delete;
  SendPolicy& operator=(SendPolicy&&) = delete;

  /// From now on, the meter gets this connection's samples and decides on its coding.
  void report_waits_to(std::shared_ptr<WaitMeter> meter);

  // --- events ---

  void on_connected(double round_trip_s, unsigned max_sockets);
  /// Both ends have a history. `earlier` is what the last connection to this peer has learned.
  void on_history(const std::optional<KnownPeers::Peer>& earlier);
  void on_sockets(std::size_t open, bool is_dialing);
  /// `now` does not include the new send. `needs_peer` is that of its SendOptions.
  void on_send(const Situation& now, std::size_t bytes, bool needs_peer = false);
  void on_sample(const Situation& now, const LinkSample& sample, Sampling reason);
  /// Returns the decision that applied to the piece.
  CodingDecision on_encoded(const EncodedPiece& piece);
  /// The history has replaced some of the piece's `bytes`, which `now` does not count as awaited.
  void on_dependent_piece(const Situation& now, std::size_t bytes, const EncodedPiece& piece);
  /// A socket in this state has accepted `bytes`, and has refused further ones if it `is_full`.
  void on_write(double time_s, std::size_t bytes, bool is_full, TcpState socket);
  /// The sockets have all of the pieces that cover so many bytes of messages.
  void on_pieces_written(std::size_t message_bytes);
  void on_receiver_report(const ReceiverReport& report);
  /// The receiver has completed messages, whose `replaced_bytes` `now` no longer counts as awaited.
  void on_reply(const Situation& now, std::size_t replaced_bytes);
  /// A dependent piece with a payload of this size has to be sent again.
  void on_repeat(std::size_t payload_bytes);

  // --- decisions ---

  std::uint8_t piece_shift(std::size_t message_bytes) const;
  /// Chooses the coders of a piece, and its use of the history unless it has an obstacle already.
  void plan(OutgoingPiece& piece, const Situation& now, std::size_t message_bytes,
            const Load& load);

  /// Whether the sender should read the receiver's replies before it begins such a message.
  bool needs_replies(std::size_t message_bytes) const;

  Sampling sampling_before_piece(double time_s, const OutgoingPiece& piece) const;
  Sampling sampling_before_write(double time_s) const;
  Sampling sampling_while_waiting(const Situation& now) const;

  /// Whether the receiver's kernel takes no more bytes.
  bool is_receiver_stalled() const noexcept { return receiver_.is_stalled; }
  /// Whether dependent pieces should be repeated, because their acknowledgment is overdue.
  bool is_receiver_late() const noexcept { return receiver_.is_late; }

  /// Whether the messages are large enough for several sockets.
  bool may_stripe() const noexcept { return has_large_messages_; }
  SocketCount& socket_count() noexcept { return socket_count_; }
  bool is_choosing_sockets() const { return is_long_path() && socket_count_.is_undecided(); }
  /// New pieces go to this many of the first sockets.
  std::size_t sockets_in_use() const noexcept { return sockets_in_use_; }
  /// Whether fewer sockets are open than NCCL's own transport would have.
  bool lacks_sockets() const;
  /// Whether a socket that opens now should spread its packets over the round trip.
  bool paces_socket(std::size_t index) const;
  /// Whether further pieces should wait, although sockets have space for them.
  bool holds_back() const;
  /// Returns how many untransmitted bytes a socket may hold, or 0 for the system's limit.
  std::size_t unsent_limit(bool is_receiving) const;

  /// The bytes of open messages, before coding, that the sockets do not have yet.
  std::size_t unwritten_bytes() const noexcept { return unwritten_bytes_; }
  const LinkEstimate& link() const noexcept { return link_; }
  KnownPeers::Peer knowledge() const { return {.link = link_, .credit_s = waiting_.credit_s()}; }

 private:
  struct ReceiverState {
    double acknowledged_bytes = 0;  ///< by TCP
    double last_progress_s = 0;
    double next_check_s = 0;
    ReceiverReport report;
    bool is_stalled = false;
    bool is_late = false;
  };

  bool is_long_path() const noexcept { return link_.round_trip_s() >= kLongRoundTripSeconds; }
  void adapt_to_short_path();
  void adapt_to_long_path();
  bool is_regular_sample_due(double time_s) const;
  void check_receiver(const Situation& now, const LinkSample& sample);
  Obstacle obstacle(const Situation& now) const;

  const Options* options_;
  bool replaces_nccl_;
  bool has_history_ = false;

  LinkEstimate link_;
  double regular_sample_s_ = 0;
  /// It is null if no decision depends on it.
  std::shared_ptr<WaitMeter> wait_meter_;
  WaitMeter::Mark wait_mark_;
  ReceiverState receiver_;

  std::size_t unwritten_bytes_ = 0;
  bool has_large_messages_ = false;
  /// A socket has been full since the sender last ran out of data.
  bool is_backed_up_ = false;
  std::size_t open_sockets_ = 1, sockets_in_use_ = 1;
  bool is_dialing_ = false;
  bool has_spare_threads_ = false;

  LoneMessages lone_messages_;
  EffortRule effort_;
  HintRule hint_{link_};
  WaitingRule waiting_{link_};
  SocketCount socket_count_{1, 1};
};

}  // namespace gradwire::transport
