#include "transport/receiver.h"

#include "base/fail.h"

namespace gradwire::transport {
namespace {

/// Waking a thread takes longer than verifying a smaller piece.
constexpr std::size_t kMinSharedBytes = std::size_t{32} << 10U;

/// Copies so that a reader who sees an aligned word also sees all of it and all bytes before it.
/// memcpy promises neither: it may run backwards, or store parts of a word separately.
void copy_in_order(ByteSpan from, std::span<std::uint8_t> to) {
  using Word = std::uint64_t;
  std::size_t at = 0;
  const auto copy_byte = [&] {
    std::atomic_ref(to[at]).store(from[at], std::memory_order_release);
    ++at;
  };
  while (at < to.size() && reinterpret_cast<std::uintptr_t>(&to[at]) % sizeof(Word) != 0)
    copy_byte();
  for (; at + sizeof(Word) <= to.size(); at += sizeof(Word)) {
    std::atomic_ref(*reinterpret_cast<Word*>(&to[at]))
        .store(load<Word>(&from[at]), std::memory_order_release);
  }
  while (at < to.size()) copy_byte();
}

Decoder::Outcome decode_piece(Decoder* decoder, ByteSpan payload, std::uint64_t checksum,
                              std::span<std::uint8_t> out) {
  if (decoder == nullptr) fail(ErrorKind::corrupt, "a piece is coded, but none may be");
  try {
    return decoder->decode(payload, checksum, out);
  } catch (const Error& error) {
    if (error.kind() == ErrorKind::transport) throw;
    fail(ErrorKind::corrupt, "a piece cannot be decoded: {}", error.what());
  }
}

}  // namespace

void Receiver::add_lane(Socket socket) {
  if (lanes_.size() == kMaxSockets) return;
  lanes_.push_back(std::make_unique<Lane>());
  lanes_.back()->socket = std::move(socket);
}

void Receiver::shut_down_sockets() noexcept {
  for (const auto& lane : lanes_) lane->socket.shut_down();
}

bool Receiver::is_readable(const Lane& lane) const {
  return !lane.is_busy && !lane.has_ended && !must_wait(lane);
}

bool Receiver::watch_sockets(Poller& poller) {
  if (!postponed_.empty()) poller.wake_by(Clock::now() + std::chrono::milliseconds(1));
  for (const auto& lane : lanes_) {
    if (!is_readable(*lane)) continue;
    if (!lane->unread.empty()) return true;
    // Waking once per piece costs far less than waking for each of its packets.
    const std::size_t missing =
        lane->piece ? std::max<std::size_t>(lane->piece->payload.size() - lane->piece->received, 1)
                    : 1;
    if (std::exchange(lane->read_threshold, missing) != missing)
      lane->socket.set_read_threshold(missing);
    poller.watch(lane->socket, Socket::Direction::read);
  }
  return false;
}

bool Receiver::advance(Lock& lock) {
  const std::size_t count = lanes_.size();
  Socket::Set ready = 1;
  if (count > 1) {
    std::array<const Socket*, kMaxSockets> sockets{};
    for (std::size_t i = 0; i < count; ++i)
      if (is_readable(*lanes_[i])) sockets[i] = &lanes_[i]->socket;
    const Unlocked unlocked(lock);
    ready = Socket::ready(std::span(sockets).first(count), Socket::Direction::read);
  }
  bool has_advanced = resume_piece(lock);
  for (std::size_t i = 0; i < count; ++i) {
    Lane& lane = *lanes_[i];
    // A piece that has waited for its receive may be empty, and then no byte announces it.
    const bool has_waited = lane.piece && !lane.piece->message;
    if ((ready[i] || has_waited || !lane.unread.empty()) && is_readable(lane))
      has_advanced |= read_from(lane, lock);
  }
  if (has_advanced) idle_since_.reset();
  if (!has_advanced) check_liveness();
  return has_advanced;
}

// Numbers wrap around. One that lies behind counts as posted here, so that match() rejects it.
bool Receiver::must_wait(const Lane& lane) const {
  if (!lane.piece || lane.piece->message) return false;
  const TransportHeader& header = lane.piece->header;
  const auto ahead = static_cast<std::int32_t>(position_of(header));
  if (header.distance > 0 && std::cmp_greater_equal(ahead, header.distance)) return true;
  return ahead >= 0 && static_cast<std::size_t>(ahead) >= messages_.size();
}

bool Receiver::read_from(Lane& lane, Lock& lock) {
  std::size_t bytes = 0;
  if (!lane.piece) {
    bytes = read_bytes(lane, std::span(lane.header).subspan(lane.header_bytes), lock);
    lane.header_bytes += bytes;
    if (lane.header_bytes < lane.header.size()) return bytes > 0;
    lane.piece.emplace(Piece{}).header = read_header(lane.header, secret_);
    on_header(lane.piece->header);
  }
  if (must_wait(lane)) return true;
  Piece& piece = *lane.piece;
  if (!piece.message) match(piece);
  const std::size_t more = read_bytes(lane, piece.payload.subspan(piece.received), lock);
  piece.received += more;
  if (piece.received < piece.payload.size()) return bytes + more > 0;

  Piece complete = std::move(piece);
  lane.piece.reset();
  lane.header_bytes = 0;
  deliver(std::move(complete), lock);
  return true;
}

std::size_t Receiver::read_bytes(Lane& lane, std::span<std::uint8_t> out, Lock& lock) {
  const std::size_t taken = std::min(out.size(), lane.unread.size());
  std::copy_n(lane.unread.begin(), taken, out.begin());
  lane.unread = lane.unread.subspan(taken);
  out = out.subspan(taken);
  if (out.empty()) return taken;
  IoResult result;
  lane.is_busy = true;
  {
    const Unlocked unlocked(lock);
    result = lane.socket.read(out, lane.read_ahead);
  }
  lane.is_busy = false;
  const std::size_t filled = std::min(result.bytes, out.size());
  lane.unread = ByteSpan(lane.read_ahead).first(result.bytes - filled);
  if (result.error == 0 || result.bytes > 0) return taken + filled;
  if (lane.header_bytes + taken > 0)
    throw Error(ErrorKind::transport, describe_failure(result.error));
  // A sender may close as soon as its kernel has everything, while other sockets still deliver.
  lane.has_ended = true;
  if (first_ending_ == 0) first_ending_ = result.error;
  return 0;
}

void Receiver::match(Piece& piece) {
  const TransportHeader& header = piece.header;
  const std::size_t position = position_of(header);
  if (position >= messages_.size())
    fail(ErrorKind::corrupt, "a piece belongs to message {}, which is complete", header.message);
  Message& message = *messages_[position];
  if (header.message_bytes > message.buffer.size()) {
    fail(ErrorKind::limit,
         "it sent a message of {} bytes, but the receive has space for {}; the ranks disagree on "
         "the size of an operation or on their settings",
         header.message_bytes, message.buffer.size());
  }
  if (message.has_begun.empty()) {
    message.completion.bytes = header.message_bytes;
    message.piece_shift = header.piece_shift;
    message.missing_pieces = piece_count(header.message_bytes, header.piece_shift);
    message.has_begun.resize(message.missing_pieces);
  }
  if (header.message_bytes != message.completion.bytes ||
      header.piece_shift != message.piece_shift || message.has_begun[header.index]) {
    fail(ErrorKind::corrupt, "piece {} contradicts an earlier piece of message {}", header.index,
         header.message);
  }
  message.has_begun[header.index] = true;
  if (header.is_coded || header.is_polled) {
    piece.buffer = context().buffers().take();
    piece.payload = std::span(piece.buffer).first(header.payload_bytes);
  } else {
    piece.payload = message.buffer.subspan(piece_offset(header), header.payload_bytes);
  }
  piece.message = messages_[position];
}

bool Receiver::restore(const Piece& piece, std::span<std::uint8_t> target) {
  const TransportHeader& header = piece.header;
  Buffer buffer = header.is_coded && header.is_polled ? context().buffers().take() : Buffer();
  std::span restored = piece.payload;
  using Outcome = Decoder::Outcome;
  Outcome outcome = Outcome::restored;
  if (header.is_coded) {
    restored = header.is_polled ? std::span(buffer).first(target.size()) : target;
    outcome = decode_piece(decoder_.get(), piece.payload, header.checksum, restored);
  } else if (decoder_ && decoder_->checksum(restored) != header.checksum) {
    outcome = Outcome::damaged;
  }
  if (outcome == Outcome::damaged) {
    fail(ErrorKind::corrupt, "piece {} of message {} does not match its checksum", header.index,
         header.message);
  }
  if (header.is_polled && outcome == Outcome::restored) copy_in_order(restored, target);
  context().buffers().give_back(std::move(buffer));
  return outcome == Outcome::restored;
}

bool Receiver::resume_piece(Lock& lock) {
  if (postponed_.empty() || !decoder_->can_resume(postponed_.begin()->second.payload)) return false;
  deliver(std::move(postponed_.extract(postponed_.begin()).mapped()), lock);
  return true;
}

void Receiver::deliver(Piece piece, Lock& lock) {
  const TransportHeader& header = piece.header;
  Message& message = *piece.message;
  const std::span target = message.buffer.subspan(piece_offset(header), piece_bytes(header));
  const bool expects_more = message.missing_pieces > 1 || messages_.size() > 1;
  if (target.size() >= kMinSharedBytes) request_help(expects_more);
  ++pieces_in_delivery_;
  bool is_restored = false;
  {
    const Unlocked unlocked(lock);
    is_restored = restore(piece, target);
    if (is_restored) context().buffers().give_back(std::move(piece.buffer));
  }
  --pieces_in_delivery_;
  if (!is_restored) {
    const std::uint64_t number = complete_messages_ + position_of(header);
    postponed_.emplace(number, std::move(piece));
    return;
  }
  if (--message.missing_pieces == 0) message.completion.is_done = true;
  while (!messages_.empty() && messages_.front()->completion.is_done) {
    on_complete(*messages_.front());
    count_event();
    messages_.pop_front();
    if (messages_.empty()) set_has_open_messages(false);
    ++complete_messages_;
    if (decoder_) decoder_->set_complete_messages(complete_messages_);
  }
}

// Fails the connection if the oldest receive can no longer be completed.
void Receiver::check_liveness() {
  if (!expects_messages() || pieces_in_delivery_ > 0 || !postponed_.empty()) return;
  bool is_stuck = std::ranges::all_of(
      lanes_, [&](const auto& lane) { return lane->has_ended || must_wait(*lane); });
  if (first_ending_ == 0) {
    if (is_stuck) fail(ErrorKind::corrupt, "a part of message {} is missing", complete_messages_);
    return;
  }
  // The socket that has ended may have lost pieces, for which the others would wait for ever.
  if (!idle_since_) idle_since_ = Clock::now();
  is_stuck |= Clock::now() - *idle_since_ > options().timeout;
  if (is_stuck) throw Error(ErrorKind::transport, describe_failure(first_ending_));
}

}  // namespace gradwire::transport
