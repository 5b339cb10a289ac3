// The receiving end of a connection.
//
// Messages match receives in order. A socket whose next piece belongs to a message without a
// receive is not read further, so TCP's flow control bounds the memory. The same holds while the
// piece needs earlier messages to be complete. Pieces are read or decoded straight into the receive
// buffer, except that a polled one is verified in a buffer of its own first.
// A receiver with an allocator needs no receives: it gets a buffer for each message that begins.
#pragma once

#include <deque>
#include <functional>

#include "transport/connection.h"
#include "transport/handshake.h"

namespace gradwire::transport {

/// A complete message in a buffer from a receiver's allocator.
struct Arrival {
  std::shared_ptr<Buffer> buffer;
  std::span<std::uint8_t> bytes;
  Clock::time_point time;
};

class Receiver final : public Connection {
 public:
  /// Returns a buffer of at least this size.
  using Allocator = std::function<std::shared_ptr<Buffer>(std::size_t)>;

  /// Listens on a free port of `local`. Throws Error(io) if that is not possible.
  Receiver(std::shared_ptr<Context> context, const Address& local);
  /// Gets its sockets from add_socket(), and hands out its messages through take().
  Receiver(std::shared_ptr<Context> context, const Secret& secret, Allocator allocate);
  /// Abandons open receives.
  ~Receiver() override { pause_workers(); }
  Receiver(const Receiver&) = delete;
  Receiver& operator=(const Receiver&) = delete;
  Receiver(Receiver&&) = delete;
  Receiver& operator=(Receiver&&) = delete;

  const Endpoint& endpoint() const noexcept { return endpoint_; }

  /// Advances the set-up and returns whether it is complete. Throws Error if it has failed.
  bool accept();

  /// Queues a receive once accept() has returned true. The message may be smaller than `buffer`,
  /// whose remainder is not touched. The content is verified and complete when the receive is done.
  std::shared_ptr<const Completion> receive(std::span<std::uint8_t> buffer);

  void add_socket(GreetedSocket greeted);
  /// Returns the next message once it is complete, also after the connection has failed.
  std::optional<Arrival> take();

 private:
  struct Message {
    Completion completion;
    std::span<std::uint8_t> buffer;
    std::shared_ptr<Buffer> allocated;
    std::uint8_t piece_shift = 0;
    std::vector<bool> has_begun;  ///< by piece; empty until the first header has arrived
    std::size_t missing_pieces = 0;
  };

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
    /// Short reads take more than they need, so that one system call serves several small pieces.
    std::array<std::uint8_t, 1024> read_ahead{};
    ByteSpan unread;  ///< lies in `read_ahead`
    std::size_t read_threshold = 1;
    bool is_busy = false;    ///< a thread is reading from it
    bool has_ended = false;  ///< the stream has ended between two pieces
  };

  bool advance(Lock& lock) override;
  bool watch_sockets(Poller& poller) override;
  void shut_down_sockets() noexcept override;

  void adopt(GreetedSocket greeted);
  void accept_further_sockets();

  bool must_wait(const Lane& lane) const;
  bool is_readable(const Lane& lane) const;
  bool read_from(Lane& lane, Lock& lock);
  std::size_t read_bytes(Lane& lane, std::span<std::uint8_t> out, Lock& lock);
  void allocate_for(const TransportHeader& header);
  void match(Piece& piece);
  void restore(const Piece& piece, std::span<std::uint8_t> target);
  void deliver(Piece piece, Lock& lock);
  void check_liveness();

  std::optional<Listener> listener_;  ///< closed once the sender can add no socket
  Endpoint endpoint_;
  std::unique_ptr<Decoder> decoder_ = context().codec().make_decoder();  ///< may be null
  Allocator allocate_;
  std::deque<Arrival> arrivals_;
  std::size_t max_sockets_ = 0;
  bool expects_control_socket_ = false;
  Clock::time_point next_accept_;
  std::vector<std::unique_ptr<Lane>> lanes_;
  std::deque<std::shared_ptr<Message>> messages_;
  std::uint32_t first_message_ = 0;      ///< the number of messages_.front()
  std::uint64_t complete_messages_ = 0;  ///< the same without wrapping around
  unsigned pieces_in_delivery_ = 0;
  int first_ending_ = 0;  ///< the IoResult::error of the first lane that has ended
  std::optional<Clock::time_point> idle_since_;  ///< measured only once a lane has ended
};

}  // namespace gradwire::transport
