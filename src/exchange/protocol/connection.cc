#include "exchange/protocol/connection.h"

#include <algorithm>
#include <utility>

#include "base/fail.h"
#include "frame/tensor_body.h"

namespace gradwire::exchange {

/// A message that fills less than this part of a buffer is copied rather than left to hold it.
constexpr std::size_t kLeastFill = 4;

Outbox::Outbox(unsigned rank, unsigned peer, const MultiplexerOptions& options, BufferPool& pool)
    : rank_(rank),
      peer_(peer),
      segment_bytes_(options.segment_bytes),
      small_bytes_(options.coalesce ? options.segment_bytes / kLeastFill : 0),
      pool_(&pool) {}

std::size_t Outbox::push(Envelope envelope, const Message& message) {
  envelope.length = static_cast<std::uint32_t>(message.bytes.size());
  const std::span record(message.bytes.data() - kEnvelope, kEnvelope + message.bytes.size());
  if (record.size() < small_bytes_) {
    add_to_batch(envelope, message.bytes);
    return record.size();
  }
  flush();
  write_envelope(envelope, rank_, record.data());
  for (std::size_t at = 0; at < record.size(); at += segment_bytes_)
    seal(record.subspan(at, std::min(segment_bytes_, record.size() - at)), message.buffer);
  if (small_bytes_ > 0) return record.size();  // at least a quarter of a segment
  return std::max(record.size(), message.buffer_bytes / kLeastFill);
}

void Outbox::add_to_batch(const Envelope& envelope, ByteSpan message) {
  if (batch_) {
    last_.more = true;
    write_envelope(last_, rank_, batch_->data() + batch_bytes_ - last_.length - kEnvelope);
  } else {
    batch_ = pool_->take(2 * small_bytes_);
  }
  last_ = envelope;
  write_envelope(envelope, rank_, batch_->data() + batch_bytes_);
  std::copy_n(message.data(), message.size(), batch_->data() + batch_bytes_ + kEnvelope);
  batch_bytes_ += kEnvelope + message.size();
  if (batch_bytes_ >= small_bytes_) flush();
}

bool Outbox::flush_if_idle() {
  if (!batch_ || completed_ < sealed_) return false;
  flush();
  return true;
}

void Outbox::flush() {
  if (!batch_) return;
  seal({batch_->data(), batch_bytes_}, batch_);
  batch_.reset();
  batch_bytes_ = 0;
}

void Outbox::seal(std::span<std::uint8_t> bytes, const std::shared_ptr<void>& buffer) {
  ready_.push_back({.peer = peer_, .bytes = bytes, .owner = buffer});
  ++sealed_;
}

std::optional<Segment> Outbox::next() {
  if (ready_.empty()) return std::nullopt;
  Segment segment = std::move(ready_.front());
  ready_.pop_front();
  return segment;
}

void Outbox::sent() {
  if (completed_ + ready_.size() == sealed_)
    fail(ErrorKind::invalid_argument, "sent: no send to rank {} is pending", peer_);
  ++completed_;
}

Inbox::Inbox(unsigned peer, const MultiplexerOptions& options, BufferPool& pool)
    : peer_(peer), segment_bytes_(options.segment_bytes), pool_(&pool) {}

void Inbox::check_size(std::size_t bytes) const {
  if (bytes > segment_bytes_) {
    fail_from(peer_, ErrorKind::transport, "a segment of {} bytes, at most {} allowed", bytes,
              segment_bytes_);
  }
}

void Inbox::adopt(Segment segment) {
  if (!posted_.empty())
    fail(ErrorKind::invalid_argument, "deliver: a receive from rank {} is posted", peer_);
  check_size(segment.bytes.size());
  posted_.push_back(
      {.space = {.buffer = std::move(segment.owner), .bytes = segment.bytes}, .is_exact = true});
}

Segment Inbox::post(std::optional<std::size_t> bytes) {
  const std::size_t size = bytes.value_or(segment_bytes_);
  check_size(size);
  const std::shared_ptr<Buffer> buffer = pool_->take(size);
  const std::span space(buffer->data(), size);
  // A reused buffer still begins with a valid envelope, which an empty segment would leave there.
  std::fill_n(space.data(), std::min(size, kEnvelope), 0);
  posted_.push_back({.space = {.buffer = buffer, .bytes = space}, .is_exact = bytes.has_value()});
  return {.peer = peer_, .bytes = space, .owner = buffer};
}

std::vector<Record> Inbox::received() {
  if (posted_.empty())
    fail(ErrorKind::invalid_argument, "received: no receive from rank {} is posted", peer_);
  const Posted posted = std::move(posted_.front());
  posted_.pop_front();
  const std::size_t size = posted.space.bytes.size();
  const std::size_t used = long_ ? continue_long(posted.space.bytes) : read_records(posted.space);
  if (long_ ? size != segment_bytes_ : posted.is_exact && used != size) {
    fail_from(peer_, ErrorKind::transport, "a segment of {} bytes does not match its envelopes",
              size);
  }
  return std::exchange(arrived_, {});
}

std::size_t Inbox::read_records(const Message& segment) {
  std::span<std::uint8_t> rest = segment.bytes;
  for (bool more = true; more;) {
    const Envelope envelope = read_envelope(rest, peer_);
    rest = rest.subspan(kEnvelope);
    if (envelope.length > rest.size()) {
      // Grows with what really comes, so a claimed length allocates nothing.
      long_ = std::make_shared<Buffer>(kEnvelope);
      long_envelope_ = envelope;
      continue_long(rest);
      return segment.bytes.size();
    }
    Message message{.buffer = segment.buffer, .bytes = rest.first(envelope.length)};
    if (envelope.length < segment.bytes.size() / kLeastFill) {
      const std::shared_ptr<Buffer> copy = pool_->take(kEnvelope + envelope.length);
      message = {.buffer = copy, .bytes = {copy->data() + kEnvelope, envelope.length}};
      std::copy_n(rest.data(), envelope.length, message.bytes.data());
    }
    arrived_.push_back({.envelope = envelope, .message = std::move(message)});
    rest = rest.subspan(envelope.length);
    more = envelope.more;
  }
  return segment.bytes.size() - rest.size();
}

std::size_t Inbox::continue_long(ByteSpan bytes) {
  const std::size_t have = long_->size();
  const std::size_t missing = kEnvelope + long_envelope_.length - have;
  bytes = bytes.first(std::min(bytes.size(), missing));
  const bool ends = bytes.size() == missing;
  long_->resize(have + bytes.size() + (ends ? frame::kTrailerSlack : 0));
  std::copy_n(bytes.data(), bytes.size(), long_->data() + have);
  if (ends) {
    const std::span message(long_->data() + kEnvelope, long_envelope_.length);
    arrived_.push_back(
        {.envelope = long_envelope_, .message = {.buffer = long_, .bytes = message}});
    long_.reset();
  }
  return bytes.size();
}

}  // namespace gradwire::exchange
