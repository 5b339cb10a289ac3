// Ties a history to the sending end of a connection: it handles the control socket, sends lost
// blocks again, and takes over the history of an earlier connection.
#pragma once

#include "nccl/history/monitor.h"
#include "nccl/history/resend_window.h"
#include "transport/codec.h"

namespace gradwire::nccl::history {

/// Thread-safe, and pieces need not come in order.
class SenderHistory final : private Monitor::Client {
 public:
  /// The state of a piece that one thread is encoding.
  struct Piece {
    transport::OutgoingPiece outgoing;
    std::shared_ptr<SentBlocks> blocks;
    std::optional<Reason> refusal;  ///< why the remaining blocks are not examined
    PieceCursor cursor;
    std::vector<ByteSpan> replaced;  ///< the blocks that go as references or deltas
    std::array<std::uint32_t, kReasonNames.size()> missed{};
    transport::CodingSample strong_deltas;
    bool has_repeats = false;
  };

  explicit SenderHistory(std::shared_ptr<Monitor> monitor);
  /// Waits until the receiver needs no more blocks from here, unless it has stopped answering.
  ~SenderHistory() override;
  SenderHistory(const SenderHistory&) = delete;
  SenderHistory& operator=(const SenderHistory&) = delete;
  SenderHistory(SenderHistory&&) = delete;
  SenderHistory& operator=(SenderHistory&&) = delete;

  /// Nothing is stored before this call.
  void attach(transport::Socket control);
  /// Whether the next piece should be encoded now. It is false only for a bounded time.
  bool is_ready();

  /// Takes the piece's blocks in order, and is otherwise like SentBlocks::choose().
  Choice choose(Piece& piece, ByteSpan block, std::uint64_t hash);
  Trailer finish(Piece& piece);
  /// See Encoder::try_release().
  bool try_release(std::uint64_t message, transport::Clock::duration waited);

 private:
  using Lock = std::unique_lock<std::mutex>;
  using Clock = transport::Clock;

  void check(const Pressure& pressure) override;
  bool serve() override;
  bool try_settle() override;

  void begin(Piece& piece, ByteSpan block, std::uint64_t hash);
  void search_parked(const Fingerprint& print);
  bool exchange_notices();

  std::shared_ptr<Monitor> monitor_;
  std::mutex mutex_;
  std::shared_ptr<SentBlocks> blocks_;
  ControlSocket control_;
  bool is_attached_ = false;
  bool is_near_ = false;  ///< An acknowledgment comes soon enough to wait for it.
  bool expects_notices_ = false;
  std::optional<std::uint64_t> peer_;  ///< from its `hello`
  std::optional<Clock::time_point> hello_deadline_;
  unsigned searches_ = 0;  ///< for a parked history

  ResendWindow window_;
  std::size_t window_limit_ = kMinWindowBytes;
  bool has_used_window_ = false;     ///< since the last check
  Clock::time_point last_progress_;  ///< of the receiver, or when it began to owe an answer
  Clock::time_point last_request_;
  std::optional<Clock::time_point> settling_since_;
  bool has_offered_all_ = false;
};

}  // namespace gradwire::nccl::history
