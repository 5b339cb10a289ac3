#include "transport/sender.h"

#include <cerrno>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

/// The largest pieces cost the least CPU time, but a message needs several so that coding and
/// sending overlap. On a slow, long path, pieces of 32 KiB spread it more evenly over the sockets.
constexpr std::uint8_t kPieceShift = 17, kStripedPieceShift = 15;
constexpr double kFastLinkBytesPerSecond = 200e6;
/// A smaller piece is not worth a look at the link, or another thread.
constexpr std::size_t kMinLargeBytes = std::size_t{8} << 10U;
/// Copying a smaller payload behind another one is cheaper than a system call and a packet.
constexpr std::size_t kMaxJoinedBytes = std::size_t{24} << 10U;
/// A connection's sockets together hold about this many untransmitted bytes, unless it has a single
/// socket on a short path. A slow socket therefore cannot collect pieces that others could send.
constexpr std::size_t kUnsentBytes = std::size_t{512} << 10U;
constexpr std::size_t kMinUnsentBytesPerSocket = std::size_t{32} << 10U;
/// Without a descriptor for the control socket, the sender looks again after this many bytes.
constexpr std::size_t kControlRetryBytes = std::size_t{1} << 20U;

double now_s() { return std::chrono::duration<double>(Clock::now().time_since_epoch()).count(); }

}  // namespace

Sender::Sender(std::shared_ptr<Context> context, const Endpoint& endpoint)
    : Connection(std::move(context)),
      endpoint_(endpoint),
      wants_control_socket_(encoder_ && encoder_->uses_control_socket() &&
                            options().compression != Compression::never) {
  if (wants_control_socket_) first_options_.sender_id = kAnnouncesControlSocket;
  control_options_.sender_id = kIsControlSocket;
  control_options_.retries_if_refused = 0;  // The receiver has stopped listening for good.
  dialers_.emplace_back(endpoint_, first_options_);
  if (encoder_ && options().compression == Compression::automatic)
    wait_meter_ = this->context().wait_meter();
}

bool Sender::connect() {
  const Lock guard = lock();
  return !lanes_.empty() || connect_first_socket();
}

bool Sender::connect_first_socket() {
  std::optional<GreetedSocket> greeted = dialers_.front().poll();
  if (!greeted) return false;
  dialers_.clear();
  set_peer(std::move(greeted->peer));
  socket_count_ = SocketCount(options().min_sockets, greeted->max_sockets);
  is_long_path_ = greeted->socket.state().min_round_trip_s >= kLongRoundTripSeconds;
  if (is_long_path_) greeted->socket.limit_unsent(kUnsentBytes);
  add_lane(std::move(greeted->socket));
  return true;
}

void Sender::add_lane(Socket socket) {
  // Many sockets that each send a window at once would overflow a router's queue. A single socket
  // is faster without pacing.
  if (is_long_path_ && !lanes_.empty()) socket.enable_pacing();
  lanes_.push_back(std::make_unique<Lane>());
  lanes_.back()->socket = std::move(socket);
}

std::shared_ptr<const Completion> Sender::send(ByteSpan data, SendOptions options) {
  if (data.size() > kMaxMessageBytes) {
    fail(ErrorKind::limit, "cannot send a message of {} bytes; the limit is {}", data.size(),
         kMaxMessageBytes);
  }
  const auto message = std::make_shared<Message>();
  message->completion.bytes = data.size();
  message->data = data;
  message->options = std::move(options);

  const Lock guard = lock();
  message->number = next_message_++;
  message->next = {
      .message = static_cast<std::uint32_t>(message->number) + context().options().first_message,
      .message_bytes = static_cast<std::uint32_t>(data.size()),
      .piece_shift = choose_piece_shift(data.size()),
      .is_polled = message->options.is_polled,
  };
  message->unwritten_pieces = piece_count(data.size(), message->next.piece_shift);
  if (unfinished_messages_++ == 0 && is_long_path_) socket_count_.resume(now_s());
  has_large_messages_ |= data.size() >= context().options().min_striped_bytes;
  unwritten_bytes_ += data.size();
  queued_bytes_ += data.size();
  messages_.push_back(message);
  if (unfinished_messages_ == 1) set_has_open_messages(true);
  return {message, &message->completion};
}

std::uint8_t Sender::choose_piece_shift(std::size_t message_bytes) const {
  if (!is_long_path_) return message_bytes >= 2 * kMaxPieceBytes ? kMaxPieceShift : kPieceShift;
  const bool is_slow = link_meter_.bytes_per_s() < kFastLinkBytesPerSecond;
  return lanes_in_use_ > 1 && is_slow ? kStripedPieceShift : kPieceShift;
}

unsigned Sender::sockets_in_use() {
  const Lock guard = lock();
  return static_cast<unsigned>(lanes_in_use_);
}

unsigned Sender::sockets_wanted() {
  const Lock guard = lock();
  return socket_count_.decision().count;
}

double Sender::min_round_trip_s() {
  const Lock guard = lock();
  return lanes_.empty() ? 0 : lanes_.front()->socket.state().min_round_trip_s;
}

void Sender::report_waits_to(const std::shared_ptr<WaitMeter>& meter) {
  const Lock guard = lock();
  wait_meter_ = meter;
  wait_mark_ = {.time_s = now_s(), .acknowledged_bytes = static_cast<double>(written_bytes_)};
}

bool Sender::is_idle() {
  const Lock guard = lock();
  return unfinished_messages_ == 0 && written_.empty() && dialers_.empty();
}

bool Sender::watch_sockets(Poller& poller) {
  bool has_work = !lanes_.empty() && can_prepare();
  for (const Dialer& dialer : dialers_) has_work |= dialer.watch(poller);
  for (std::size_t i = 0; i < lanes_.size(); ++i)
    if (has_work_for(i)) poller.watch(lanes_[i]->socket, Socket::Direction::write);
  if (waits_for_encoder_ || !written_.empty())
    poller.wake_by(Clock::now() + std::chrono::milliseconds(1));
  if (is_holding_back()) {
    has_work |= may_have_drained();
    poller.wake_by(Clock::now() + std::chrono::milliseconds(1));
  }
  return has_work;
}

bool Sender::advance(Lock& lock) {
  if (lanes_.empty()) return connect_first_socket();
  if (wants_control_socket_ && queued_bytes_ >= control_socket_position_) add_control_socket();
  // The control socket comes first, since a receiver with few descriptors accepts only one more.
  if (has_large_messages_ && !control_dialer_) adjust_sockets();
  const bool may_use_history = encoder_ && (control_dialer_ || has_control_socket_);
  waits_for_encoder_ = may_use_history && !messages_.empty() && !encoder_->is_ready();
  const bool prepares = can_prepare();
  if (prepares) prepare_piece(lock);
  if (write_pieces(lock) || prepares) return true;
  if (!written_.empty()) return complete_messages();
  check_liveness();
  return false;
}

bool Sender::complete_messages() {
  const auto open = std::ranges::find_if(written_, [&](const auto& message) {
    return encoder_ && !encoder_->try_release(message->number, Clock::now() - message->written_at);
  });
  if (open == written_.begin()) return false;
  for (const auto& message : std::span(written_.begin(), open)) message->completion.is_done = true;
  written_.erase(written_.begin(), open);
  count_event();
  return true;
}

// TCP sends no keep-alive probes while data is unacknowledged, and retransmits for 15 minutes.
void Sender::check_liveness() {
  if (Clock::now() < next_liveness_check_) return;
  next_liveness_check_ = Clock::now() + std::chrono::seconds(1);
  for (const auto& lane : lanes_) {
    if (const int error = lane->socket.check_peer(options().timeout); error != 0)
      throw Error(ErrorKind::transport, describe_failure(error));
  }
}

void Sender::shut_down_sockets() noexcept {
  dialers_.clear();
  control_dialer_.reset();
  for (const auto& lane : lanes_) lane->socket.shut_down();
}

// --- preparing pieces ----------------------------------------------------------------------------

bool Sender::can_prepare() const {
  return !messages_.empty() && !waits_for_encoder_ &&
         queue_.size() < 2 * std::size_t{options().threads} + 2;
}

void Sender::prepare_piece(Lock& lock) {
  const std::shared_ptr<Message> message = messages_.front();
  TransportHeader header = message->next;
  const ByteSpan data = message->data.subspan(piece_offset(header), piece_bytes(header));
  if (++message->next.index == piece_count(header.message_bytes, header.piece_shift))
    messages_.pop_front();

  const bool is_large = data.size() >= kMinLargeBytes;
  const bool adapts = is_long_path_ || wait_meter_;
  if (is_large && adapts && link_meter_.is_due(now_s(), lanes_.size())) measure_link();
  OutgoingPiece outgoing{.data = data, .message = message->number, .offset = piece_offset(header)};
  if (encoder_) choose_effort(outgoing, *message);

  // The piece keeps its place in the queue while this thread works on it.
  Piece& piece = *queue_.emplace_back(std::make_unique<Piece>());
  piece.message = message;
  piece.message_bytes = data.size();
  piece.payload = data;
  if (is_large) request_help(can_prepare());
  if (encoder_) encode(piece, outgoing, header, lock);
  header.payload_bytes = static_cast<std::uint32_t>(piece.payload.size());
  piece.header = write_header(header, endpoint_.secret);
  piece.is_prepared = true;
}

void Sender::encode(Piece& piece, const OutgoingPiece& outgoing, TransportHeader& header,
                    Lock& lock) {
  EncodedPiece encoded;
  {
    const Unlocked unlocked(lock);
    piece.buffer = context().buffers().take();
    encoded = encoder_->encode(outgoing, piece.buffer);
    header.is_coded = encoded.payload_bytes > 0;
    if (header.is_coded) piece.payload = ByteSpan(piece.buffer).first(encoded.payload_bytes);
    if (!header.is_coded) context().buffers().give_back(std::move(piece.buffer));
  }
  header.checksum = encoded.checksum;
  if (encoded.needed_messages > 0) {
    header.distance = static_cast<std::uint16_t>(
        std::min<std::uint64_t>(outgoing.message + 1 - encoded.needed_messages, UINT16_MAX));
  }
  piece.message->completion.tally += encoded.tally;
  if (const CodingSample& sample = encoded.coding; sample.input_bytes > 0)
    coding_rule_.record_coding(sample.input_bytes, sample.output_bytes, sample.seconds);
  strong_rules_.tensor.record(encoded.strong_coding.tensor);
  strong_rules_.delta.record(encoded.strong_coding.delta);
}

void Sender::choose_effort(OutgoingPiece& piece, Message& message) {
  const std::size_t piece_bytes = piece.data.size();
  // Each thread needs a piece of its own.
  const std::size_t pieces =
      piece_bytes == 0 ? 1 : std::max(message.data.size(), unwritten_bytes_) / piece_bytes;
  const double threads = std::min(context().workers().parallelism(), static_cast<double>(pieces));
  const double wait = context().wait_meter()->seconds_per_byte();
  const CodingDecision decision = coding_rule_.decide(wait, threads);
  message.completion.coding = decision;
  if (!decision.codes)
    piece.effort = decision.reason == CodingReason::setting ? Effort::none : Effort::low;
  if (options().compression == Compression::max) {
    piece.tries_strong = {.tensor = true, .delta = true};
  } else if (wait_meter_) {
    const double slow_wait = wait_meter_->slow_link_seconds_per_byte();
    piece.tries_strong = {
        .tensor = strong_rules_.tensor.decide(slow_wait, threads),
        .delta = strong_rules_.delta.decide(slow_wait, threads),
    };
  }
}

void Sender::measure_link() {
  LinkSample sample{.time_s = now_s(), .written_bytes = written_bytes_};
  for (const auto& lane : lanes_) {
    lane->state = lane->socket.state();
    add_socket(sample, lane->state);
  }
  link_meter_.record(sample, lanes_.size());
  if (wait_meter_) wait_meter_->record(sample, lanes_.size(), wait_mark_);
}

// --- writing pieces ------------------------------------------------------------------------------

// Linux limits each socket's share of the host's queue, so many sockets can overflow it. One that
// loses all its packets there then stalls for 200 ms.
bool Sender::is_holding_back() const {
  return lanes_in_use_ > 1 && !is_long_path_ && !queue_.empty() &&
         link_meter_.may_be_full(written_bytes_);
}

bool Sender::may_have_drained() const {
  return written_bytes_ > link_meter_.sampled_bytes() || link_meter_.is_due(now_s(), lanes_.size());
}

bool Sender::has_work_for(std::size_t lane) const {
  if (lanes_[lane]->is_busy) return false;
  if (lanes_[lane]->piece) return true;
  if (lane >= lanes_in_use_ || queue_.empty() || !queue_.front()->is_prepared) return false;
  if (is_holding_back()) return false;
  // A small payload waits for the next pieces of its message, so that one write takes them all.
  const Piece& next = *queue_.front();
  return next.payload.size() >= kMaxJoinedBytes || !can_prepare() ||
         messages_.front() != next.message;
}

bool Sender::write_pieces(Lock& lock) {
  const std::size_t count = lanes_.size();
  if (count == 1) {
    bool has_written = false;
    while (has_work_for(0) && write_to(*lanes_[0], lock)) {
      has_written = true;
      if (lanes_[0]->piece) break;  // The socket is full.
    }
    return has_written;
  }
  if (is_holding_back() && may_have_drained()) measure_link();
  std::array<const Socket*, kMaxSockets> sockets{};
  for (std::size_t i = 0; i < count; ++i)
    if (has_work_for(i)) sockets[i] = &lanes_[i]->socket;
  Socket::Set ready;
  {
    const Unlocked unlocked(lock);
    ready = Socket::ready(std::span(sockets).first(count), Socket::Direction::write);
  }
  // The lanes take turns, so that all of them keep a large congestion window.
  bool has_written = false;
  for (std::size_t i = 0, first = next_lane_; i < count; ++i) {
    const std::size_t lane = (first + i) % count;
    if (!ready[lane] || !has_work_for(lane)) continue;
    if (!lanes_[lane]->piece) next_lane_ = lane + 1;
    has_written |= write_to(*lanes_[lane], lock);
  }
  return has_written;
}

std::unique_ptr<Sender::Piece> Sender::take_pieces() {
  std::unique_ptr<Piece> first = std::move(queue_.front());
  queue_.pop_front();
  // Joining stops at the size of an uncoded piece, which keeps the sockets evenly loaded.
  const std::size_t limit = first->buffer.empty() ? 0 : first->message_bytes;
  for (; !queue_.empty(); queue_.pop_front()) {
    Piece& next = *queue_.front();
    if (!next.is_prepared || next.message != first->message) break;
    const std::size_t bytes = first->payload.size() + next.header.size() + next.payload.size();
    if (next.payload.size() >= kMaxJoinedBytes || bytes > limit) break;
    std::uint8_t* const end = &first->buffer[first->payload.size()];
    std::ranges::copy(next.payload, std::ranges::copy(next.header, end).out);
    first->payload = ByteSpan(first->buffer).first(bytes);
    first->message_bytes += next.message_bytes;
    ++first->count;
    context().buffers().give_back(std::move(next.buffer));
  }
  return first;
}

bool Sender::write_to(Lane& lane, Lock& lock) {
  if (!lane.piece) lane.piece = take_pieces();
  Piece& piece = *lane.piece;
  const std::size_t in_header = std::min(piece.written, piece.header.size());
  IoResult result;
  lane.is_busy = true;
  {
    const Unlocked unlocked(lock);
    result = lane.socket.write(ByteSpan(piece.header).subspan(in_header),
                               piece.payload.subspan(piece.written - in_header));
  }
  lane.is_busy = false;
  if (result.error != 0) throw Error(ErrorKind::transport, describe_failure(result.error));
  piece.written += result.bytes;
  written_bytes_ += result.bytes;
  const bool is_written = piece.written == piece.header.size() + piece.payload.size();
  is_backed_up_ |= !is_written;
  if (is_long_path_ && dialers_.empty() && result.bytes > 0) {
    // A send buffer that limits the path holds only bytes in flight, and the others wait here.
    TcpState state = lane.state;
    if (is_backed_up_) state.unsent_bytes += unwritten_bytes_;
    socket_count_.record(now_s(), result.bytes, state);
  }
  if (is_written) {
    Message& message = *piece.message;
    message.completion.wire_bytes += piece.written;
    unwritten_bytes_ -= piece.message_bytes;
    message.unwritten_pieces -= piece.count;
    if (message.unwritten_pieces == 0) {
      if (--unfinished_messages_ == 0) {
        is_backed_up_ = false;
        set_has_open_messages(false);
      }
      message.completion.sockets = socket_count_.decision();
      message.written_at = Clock::now();
      written_.push_back(piece.message);
      complete_messages();
    }
    context().buffers().give_back(std::move(piece.buffer));
    lane.piece.reset();
  }
  return result.bytes > 0;
}

// --- the number of sockets -----------------------------------------------------------------------

void Sender::adjust_sockets() {
  if (lanes_.size() < socket_count_.decision().count || !dialers_.empty()) add_sockets();
  const std::size_t in_use = std::min<std::size_t>(lanes_.size(), socket_count_.decision().count);
  if (in_use == lanes_in_use_) return;
  lanes_in_use_ = in_use;
  const std::size_t unsent =
      is_long_path_ ? std::max(kUnsentBytes / in_use, kMinUnsentBytesPerSocket) : kUnsentBytes / 2;
  for (const auto& lane : lanes_) lane->socket.limit_unsent(unsent);
}

void Sender::add_sockets() {
  if (dialers_.empty() && lanes_.front()->socket.are_descriptors_scarce(Socket::Purpose::data))
    socket_count_.limit_to(static_cast<unsigned>(lanes_.size()), SocketReason::few_descriptors);
  while (lanes_.size() + dialers_.size() < socket_count_.decision().count)
    dialers_.emplace_back(endpoint_, options());
  // No attempt is abandoned: the receiver may have accepted it, and would take its end for a fault.
  for (auto dialer = dialers_.begin(); dialer != dialers_.end();) {
    try {
      std::optional<GreetedSocket> greeted = dialer->poll();
      if (greeted) add_lane(std::move(greeted->socket));
      dialer = greeted ? dialers_.erase(dialer) : dialer + 1;
    } catch (const Error&) {
      // Further sockets are optional. If the peer is gone, the existing ones will report that.
      dialer = dialers_.erase(dialer);
      socket_count_.limit_to(static_cast<unsigned>(lanes_.size() + dialers_.size()),
                             SocketReason::refused);
    }
  }
}

void Sender::add_control_socket() {
  if (!control_dialer_) {
    if (lanes_.front()->socket.are_descriptors_scarce(Socket::Purpose::control)) {
      control_socket_position_ = queued_bytes_ + kControlRetryBytes;
      return;
    }
    control_dialer_.emplace(endpoint_, control_options_);
  }
  try {
    std::optional<GreetedSocket> greeted = control_dialer_->poll();
    if (!greeted) return;
    encoder_->attach(std::move(greeted->socket));
    has_control_socket_ = true;
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch)
    // The encoder works without this socket.
  }
  control_dialer_.reset();
  wants_control_socket_ = false;
}

}  // namespace gradwire::transport
