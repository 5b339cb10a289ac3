// The receiving end of a connection.
//
// Messages match receives in order. A socket whose next piece belongs to a message without a
// receive is not read further, so TCP's flow control bounds the memory. The same holds while the
// piece needs earlier messages to be complete. Pieces are read or decoded straight into the receive
// buffer, except that a polled one is verified in a buffer of its own first.
// The subclasses provide the sockets and the buffers.
#pragma once

#include <deque>
#include <map>

#include "transport/connection.h"

namespace gradwire::transport {

class Receiver : public Connection {
 protected:
  struct Message {
    Completion completion;
    std::span<std::uint8_t> buffer;
    std::shared_ptr<Buffer> owner;  ///< of `buffer`, or null
    std::uint8_t piece_shift = 0;
    std::vector<bool> has_begun;  ///< by piece; empty until the first header has arrived
    std::size_t missing_pieces = 0;
  };

  Receiver(std::shared_ptr<Context> context, const Secret& secret)
      : Connection(std::move(context)), secret_(secret) {}

  bool advance(Lock& lock) override;
  bool watch_sockets(Poller& poller) override;
  void shut_down_sockets() noexcept override;

  /// While this is false, the end of a socket is no failure.
  virtual bool expects_messages() = 0;
  /// May add the piece's message to messages().
  virtual void on_header(const TransportHeader& /*header*/) {}
  /// Is called for the messages in their order.
  virtual void on_complete(Message& /*message*/) {}

  void add_lane(Socket socket);
  std::size_t lane_count() const noexcept { return lanes_.size(); }
  const Secret& secret() const noexcept { return secret_; }
  Decoder* decoder() const noexcept { return decoder_.get(); }
  /// The open messages, oldest first.
  std::deque<std::shared_ptr<Message>>& messages() noexcept { return messages_; }
  /// The index in messages(), modulo 2^32.
  std::uint32_t position_of(const TransportHeader& header) const noexcept {
    return header.message - options().first_message -
           static_cast<std::uint32_t>(complete_messages_);
  }

 private:
  struct Piece {
    TransportHeader header;
    std::shared_ptr<Message> message;  ///< null while the message has no receive
    std::span<std::uint8_t> payload;   ///< lies in `buffer` or in the message
    Buffer buffer;
    std::size_t received = 0;
  };

  /// A socket and the piece that it is reading.
  struct Lane {
    Socket socket;
    HeaderBytes header{};
    std::size_t header_bytes = 0;
    std::optional<Piece> piece;
    /// A read also takes what follows, which saves the system calls for headers and small pieces.
    std::array<std::uint8_t, 1024> read_ahead{};
    ByteSpan unread;  ///< lies in `read_ahead`
    std::size_t read_threshold = 1;
    bool is_busy = false;    ///< a thread is reading from it
    bool has_ended = false;  ///< the stream has ended between two pieces
  };

  bool must_wait(const Lane& lane) const;
  bool is_readable(const Lane& lane) const;
  bool read_from(Lane& lane, Lock& lock);
  std::size_t read_bytes(Lane& lane, std::span<std::uint8_t> out, Lock& lock);
  void match(Piece& piece);
  /// Returns false if the decoder has postponed the piece.
  bool restore(const Piece& piece, std::span<std::uint8_t> target);
  void deliver(Piece piece, Lock& lock);
  bool resume_piece(Lock& lock);
  void check_liveness();

  Secret secret_;
  std::unique_ptr<Decoder> decoder_ = context().codec().make_decoder();  ///< may be null
  std::vector<std::unique_ptr<Lane>> lanes_;
  std::deque<std::shared_ptr<Message>> messages_;
  /// These pieces wait for the sender, by the number of their message. The oldest must resume
  /// first, because the sender may be unable to answer for a later message until that one is
  /// complete.
  std::multimap<std::uint64_t, Piece> postponed_;
  std::uint64_t complete_messages_ = 0;
  unsigned pieces_in_delivery_ = 0;
  int first_ending_ = 0;  ///< the IoResult::error of the first lane that has ended
  std::optional<Clock::time_point> idle_since_;  ///< measured only once a lane has ended
};

}  // namespace gradwire::transport
