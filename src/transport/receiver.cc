#include "transport/receiver.h"

#include "base/fail.h"

namespace gradwire::transport {
namespace {

constexpr std::chrono::milliseconds kAcceptInterval{1};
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

std::uint64_t decode_piece(Decoder* decoder, ByteSpan payload, std::span<std::uint8_t> out) {
  if (decoder == nullptr) fail(ErrorKind::corrupt, "a piece is coded, but none may be");
  try {
    return decoder->decode(payload, out);
  } catch (const Error& error) {
    fail(ErrorKind::corrupt, "a piece cannot be decoded: {}", error.what());
  }
}

}  // namespace

Receiver::Receiver(std::shared_ptr<Context> context, const Address& local)
    : Connection(std::move(context)),
      listener_(std::in_place, Endpoint{.address = local, .secret = random_secret()}, options()),
      endpoint_(listener_->endpoint()) {}

Receiver::Receiver(std::shared_ptr<Context> context, const Secret& secret, Allocator allocate)
    : Connection(std::move(context)),
      endpoint_{.address = Address(), .secret = secret},
      allocate_(std::move(allocate)) {}

void Receiver::add_socket(GreetedSocket greeted) {
  const Lock guard = lock();
  set_peer(greeted.peer);
  adopt(std::move(greeted));
}

std::optional<Arrival> Receiver::take() {
  const Lock guard = lock();
  if (arrivals_.empty()) return std::nullopt;
  Arrival arrival = std::move(arrivals_.front());
  arrivals_.pop_front();
  return arrival;
}

bool Receiver::accept() {
  const Lock guard = lock();
  if (!lanes_.empty() || !listener_) return true;
  std::optional<GreetedSocket> greeted = listener_->poll();
  if (!greeted) return false;
  set_peer(greeted->peer);
  max_sockets_ = greeted->max_sockets;
  expects_control_socket_ = decoder_ && greeted->sender_id == kAnnouncesControlSocket;
  adopt(std::move(*greeted));
  return true;
}

std::shared_ptr<const Completion> Receiver::receive(std::span<std::uint8_t> buffer) {
  const auto message = std::make_shared<Message>();
  message->buffer = buffer;
  const Lock guard = lock();
  messages_.push_back(message);
  if (messages_.size() == 1) set_has_open_messages(true);
  return {message, &message->completion};
}

void Receiver::adopt(GreetedSocket greeted) {
  if (expects_control_socket_ && greeted.sender_id == kIsControlSocket) {
    expects_control_socket_ = false;
    decoder_->attach(std::move(greeted.socket));
  } else if (lanes_.size() < kMaxSockets &&
             (allocate_ || lanes_.empty() || greeted.sender_id != kIsControlSocket)) {
    lanes_.push_back(std::make_unique<Lane>());
    lanes_.back()->socket = std::move(greeted.socket);
  }
  const bool is_complete = lanes_.size() >= max_sockets_ && !expects_control_socket_;
  if (is_complete || lanes_.back()->socket.are_descriptors_scarce()) listener_.reset();
}

void Receiver::accept_further_sockets() {
  if (!listener_ || Clock::now() < next_accept_) return;
  try {
    std::optional<GreetedSocket> greeted = listener_->poll();
    if (greeted) adopt(std::move(*greeted));
    if (!greeted) next_accept_ = Clock::now() + kAcceptInterval;
  } catch (const Error&) {
    listener_.reset();  // The sender then continues with the sockets that it has.
  }
}

void Receiver::shut_down_sockets() noexcept {
  listener_.reset();
  for (const auto& lane : lanes_) lane->socket.shut_down();
}

bool Receiver::is_readable(const Lane& lane) const {
  return !lane.is_busy && !lane.has_ended && !must_wait(lane);
}

bool Receiver::watch_sockets(Poller& poller) {
  if (listener_) listener_->watch(poller);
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
  if (messages_.empty() && !allocate_) return false;
  accept_further_sockets();
  const std::size_t count = lanes_.size();
  Socket::Set ready = 1;
  if (count > 1) {
    std::array<const Socket*, kMaxSockets> sockets{};
    for (std::size_t i = 0; i < count; ++i)
      if (is_readable(*lanes_[i])) sockets[i] = &lanes_[i]->socket;
    const Unlocked unlocked(lock);
    ready = Socket::ready(std::span(sockets).first(count), Socket::Direction::read);
  }
  bool has_advanced = false;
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
  const auto ahead = static_cast<std::int32_t>(header.message - first_message_);
  if (header.distance > 0 && std::cmp_greater_equal(ahead, header.distance)) return true;
  return ahead >= 0 && static_cast<std::size_t>(ahead) >= messages_.size();
}

bool Receiver::read_from(Lane& lane, Lock& lock) {
  std::size_t bytes = 0;
  if (!lane.piece) {
    bytes = read_bytes(lane, std::span(lane.header).subspan(lane.header_bytes), lock);
    lane.header_bytes += bytes;
    if (lane.header_bytes < lane.header.size()) return bytes > 0;
    lane.piece.emplace(Piece{}).header = read_header(lane.header, endpoint_.secret);
    if (allocate_) allocate_for(lane.piece->header);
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
  const auto take_unread = [&] {
    const std::size_t count = std::min(out.size(), lane.unread.size());
    std::copy_n(lane.unread.begin(), count, out.begin());
    lane.unread = lane.unread.subspan(count);
    out = out.subspan(count);
    return count;
  };
  const std::size_t taken = take_unread();
  if (out.empty()) return taken;
  const bool is_short = out.size() < lane.read_ahead.size();
  IoResult result;
  lane.is_busy = true;
  {
    const Unlocked unlocked(lock);
    result = lane.socket.read(is_short ? lane.read_ahead : out);
  }
  lane.is_busy = false;
  if (is_short) lane.unread = ByteSpan(lane.read_ahead).first(result.bytes);
  if (result.error == 0 || result.bytes > 0)
    return taken + (is_short ? take_unread() : result.bytes);
  if (lane.header_bytes + taken > 0)
    throw Error(ErrorKind::transport, describe_failure(result.error));
  // A sender may close as soon as its kernel has everything, while other sockets still deliver.
  lane.has_ended = true;
  if (first_ending_ == 0) first_ending_ = result.error;
  return 0;
}

// Over several sockets, a message can begin before earlier ones have.
void Receiver::allocate_for(const TransportHeader& header) {
  constexpr std::uint32_t kMaxOpenMessages = 1U << 20U;
  const std::uint32_t position = header.message - first_message_;
  if (position >= kMaxOpenMessages)
    fail(ErrorKind::corrupt, "a piece belongs to message {}, which is not open", header.message);
  while (messages_.size() <= position) messages_.push_back(std::make_shared<Message>());
  Message& message = *messages_[position];
  if (message.allocated) return;
  message.allocated = allocate_(header.message_bytes);
  message.buffer = std::span(*message.allocated).first(header.message_bytes);
}

void Receiver::match(Piece& piece) {
  const TransportHeader& header = piece.header;
  const std::size_t position = header.message - first_message_;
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

void Receiver::restore(const Piece& piece, std::span<std::uint8_t> target) {
  const TransportHeader& header = piece.header;
  Buffer buffer = header.is_coded && header.is_polled ? context().buffers().take() : Buffer();
  std::span restored = piece.payload;
  std::uint64_t checksum = header.checksum;
  if (header.is_coded) {
    restored = header.is_polled ? std::span(buffer).first(target.size()) : target;
    checksum = decode_piece(decoder_.get(), piece.payload, restored);
  } else if (decoder_) {
    checksum = decoder_->checksum(restored);
  }
  if (checksum != header.checksum) {
    fail(ErrorKind::corrupt, "piece {} of message {} does not match its checksum", header.index,
         header.message);
  }
  if (header.is_polled) copy_in_order(restored, target);
  context().buffers().give_back(std::move(buffer));
}

void Receiver::deliver(Piece piece, Lock& lock) {
  const TransportHeader& header = piece.header;
  Message& message = *piece.message;
  const std::span target = message.buffer.subspan(piece_offset(header), piece_bytes(header));
  const bool expects_more = message.missing_pieces > 1 || messages_.size() > 1;
  if (target.size() >= kMinSharedBytes) request_help(expects_more);
  ++pieces_in_delivery_;
  {
    const Unlocked unlocked(lock);
    restore(piece, target);
    context().buffers().give_back(std::move(piece.buffer));
  }
  --pieces_in_delivery_;
  if (--message.missing_pieces == 0) message.completion.is_done = true;
  while (!messages_.empty() && messages_.front()->completion.is_done) {
    Message& done = *messages_.front();
    if (allocate_) {
      arrivals_.push_back({
          .buffer = std::move(done.allocated),
          .bytes = done.buffer,
          .time = Clock::now(),
      });
    }
    count_event();
    messages_.pop_front();
    if (messages_.empty()) set_has_open_messages(false);
    ++first_message_;
    if (decoder_) decoder_->set_complete_messages(++complete_messages_);
  }
}

// Fails the connection if the oldest receive can no longer be completed.
void Receiver::check_liveness() {
  if ((messages_.empty() && !allocate_) || pieces_in_delivery_ > 0) return;
  bool is_stuck = std::ranges::all_of(
      lanes_, [&](const auto& lane) { return lane->has_ended || must_wait(*lane); });
  if (first_ending_ == 0) {
    if (is_stuck) fail(ErrorKind::corrupt, "a part of message {} is missing", first_message_);
    return;
  }
  // The socket that has ended may have lost pieces, for which the others would wait for ever.
  if (!idle_since_) idle_since_ = Clock::now();
  is_stuck |= Clock::now() - *idle_since_ > options().timeout;
  if (is_stuck) throw Error(ErrorKind::transport, describe_failure(first_ending_));
}

}  // namespace gradwire::transport
