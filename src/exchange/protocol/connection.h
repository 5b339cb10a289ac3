// The two directions of a connection: messages to segments, and segments to messages.
#pragma once

#include <deque>
#include <vector>

#include "exchange/protocol/messages.h"
#include "gradwire/multiplexer.h"

namespace gradwire::exchange {

class Outbox {
 public:
  Outbox(unsigned rank, unsigned peer, const MultiplexerOptions& options, BufferPool& pool);

  /// Queues a message and sets the envelope's length. Returns what it counts against the window.
  std::size_t push(Envelope envelope, const Message& message);
  /// Releases a partly filled segment unless a send is pending, as Nagle's algorithm does.
  bool flush_if_idle();
  std::optional<Segment> next();
  void sent();

  /// Segments up to and including the one that holds the end of the last message.
  std::uint64_t queued() const noexcept { return sealed_ + (batch_ ? 1 : 0); }
  std::uint64_t completed() const noexcept { return completed_; }

 private:
  void add_to_batch(const Envelope& envelope, ByteSpan message);
  void flush();
  void seal(std::span<std::uint8_t> bytes, const std::shared_ptr<void>& buffer);

  unsigned rank_, peer_;
  std::size_t segment_bytes_, small_bytes_;
  BufferPool* pool_;
  std::shared_ptr<Buffer> batch_;
  std::size_t batch_bytes_ = 0;
  Envelope last_;  ///< of the batch
  std::deque<Segment> ready_;
  std::uint64_t sealed_ = 0, completed_ = 0;
};

struct Record {
  Envelope envelope;
  Message message;
};

class Inbox {
 public:
  Inbox(unsigned peer, const MultiplexerOptions& options, BufferPool& pool);

  Segment post(std::optional<std::size_t> bytes);
  /// Posts a segment that has arrived in the transport's own buffer.
  void adopt(Segment segment);
  /// The messages that end in the oldest posted segment. Throws for damaged framing.
  std::vector<Record> received();

 private:
  struct Posted {
    Message space;
    bool is_exact = false;  ///< the segment fills it
  };

  void check_size(std::size_t bytes) const;
  /// Both return how many bytes of the segment are in use.
  std::size_t read_records(const Message& segment);
  std::size_t continue_long(ByteSpan bytes);

  unsigned peer_;
  std::size_t segment_bytes_;
  BufferPool* pool_;
  std::deque<Posted> posted_;
  std::vector<Record> arrived_;
  std::shared_ptr<Buffer> long_;  ///< a message that spans segments, as far as it has come
  Envelope long_envelope_;
};

}  // namespace gradwire::exchange
