#include "transport/connection/sender.h"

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
/// A series of smaller pieces can fill a socket between two regular samples.
constexpr std::size_t kUnsampledPieceBytes = std::size_t{128} << 10U;
/// Copying a smaller payload behind another one is cheaper than a system call and a packet.
constexpr std::size_t kMaxJoinedBytes = std::size_t{24} << 10U;
/// A connection's sockets together hold about this many untransmitted bytes, unless it has a single
/// socket on a short path. A slow socket therefore cannot collect pieces that others could send.
constexpr std::size_t kUnsentBytes = std::size_t{512} << 10U;
constexpr std::size_t kMinUnsentBytesPerSocket = std::size_t{32} << 10U;
/// A receiver has stalled if it takes nothing for this time and two round trips.
constexpr std::chrono::milliseconds kStallTime{4};
/// A sender that awaits a reply looks this often whether the link is still busy.
constexpr std::chrono::milliseconds kProgressInterval{1};
/// `always` and `max` ask for few bytes even where that costs time. On a short path they wait for
/// this long, which outlasts the usual skew between ranks.
constexpr double kForcedWaitSeconds = 0.25;

bool wants_history(const Encoder* encoder, const Options& options) {
  return encoder != nullptr && encoder->has_history() && options.compression != Compression::never;
}

double now_s() { return std::chrono::duration<double>(Clock::now().time_since_epoch()).count(); }

}  // namespace

Sender::Sender(std::shared_ptr<Context> context, const Endpoint& endpoint)
    : Connection(std::move(context)),
      endpoint_(endpoint),
      dialer_(endpoint, options(), wants_history(encoder_.get(), options())) {
  if (encoder_ && options().compression == Compression::automatic)
    wait_meter_ = this->context().wait_meter();
}

Sender::~Sender() {
  pause_workers();
  const Lock lock(mutex_);
  try {
    context().peers().remember(receiver_.history_owner, waiting_rule_);
  } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch)
    // The next connection measures the link anew.
  }
}

bool Sender::connect() {
  const Lock lock(mutex_);
  return !lanes_.empty() || connect_first_socket();
}

bool Sender::connect_first_socket() {
  std::optional<GreetedSocket> greeted = dialer_.poll_first();
  if (!greeted) return false;
  set_peer(std::move(greeted->peer));
  socket_count_ = SocketCount(options().min_sockets, greeted->max_sockets);
  const double round_trip_s = greeted->socket.state().min_round_trip_s;
  is_long_path_ = round_trip_s >= kLongRoundTripSeconds;
  add_lane(std::move(greeted->socket));
  if (greeted->sender_id != 0 && wants_history(encoder_.get(), options()))
    start_history(greeted->sender_id, round_trip_s);
  return true;
}

void Sender::start_history(std::uint32_t owner, double round_trip_s) {
  receiver_.history_owner = owner;
  encoder_->set_peer(owner);
  const bool is_forced = options().compression != Compression::automatic && !is_long_path_;
  waiting_rule_ = WaitingRule(round_trip_s, is_forced ? kForcedWaitSeconds : 0);
  context().peers().recall(owner, waiting_rule_);
  // A receiver accepts sockets only while it has a receive, so this one must not follow the data.
  control_.emplace(endpoint_, options(), encoder_->may_continue_history());
  control_->advance(0, lanes_.front()->socket);
}

void Sender::add_lane(Socket socket) {
  // Many sockets that each send a window at once would overflow a router's queue. A single socket
  // is faster without pacing.
  if (is_long_path_ && !lanes_.empty()) socket.enable_pacing();
  lanes_.push_back(std::make_unique<Lane>());
  lanes_.back()->socket = std::move(socket);
  if (encoder_ && lanes_.size() > options().min_sockets)
    extra_lanes_.resize(lanes_.size() - options().min_sockets);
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

  const Lock lock(mutex_);
  message->number = next_message_++;
  message->next = {
      .message = static_cast<std::uint32_t>(message->number) + context().options().first_message,
      .message_bytes = static_cast<std::uint32_t>(data.size()),
      .piece_shift = choose_piece_shift(data.size()),
      .is_polled = message->options.is_polled,
  };
  message->unwritten_pieces = piece_count(data.size(), message->next.piece_shift);
  if (control_) waiting_rule_.on_send(situation(), data.size());
  if (unwritten_bytes_ == 0 && is_long_path_) socket_count_.resume(now_s());
  has_large_messages_ |= data.size() >= context().options().min_striped_bytes;
  unwritten_bytes_ += data.size();
  queued_bytes_ += data.size();
  lone_messages_.on_send(data.size(), unwritten_bytes_);
  unqueued_.push_back(message);
  open_.push_back(message);
  if (open_.size() == 1) {
    set_has_open_messages(true);
    receiver_.last_progress = Clock::now();
  }
  return {message, &message->completion};
}

std::uint8_t Sender::choose_piece_shift(std::size_t message_bytes) const {
  if (!is_long_path_) return message_bytes >= 2 * kMaxPieceBytes ? kMaxPieceShift : kPieceShift;
  const bool is_slow = link_meter_.bytes_per_s() < kFastLinkBytesPerSecond;
  return lanes_in_use_ > 1 && is_slow ? kStripedPieceShift : kPieceShift;
}

unsigned Sender::sockets_in_use() {
  const Lock lock(mutex_);
  return static_cast<unsigned>(lanes_in_use_);
}

unsigned Sender::sockets_wanted() {
  const Lock lock(mutex_);
  return socket_count_.decision().count;
}

bool Sender::is_choosing_sockets() {
  const Lock lock(mutex_);
  return is_long_path_ && socket_count_.is_undecided();
}

double Sender::min_round_trip_s() {
  const Lock lock(mutex_);
  return lanes_.empty() ? 0 : lanes_.front()->socket.state().min_round_trip_s;
}

void Sender::report_waits_to(const std::shared_ptr<WaitMeter>& meter) {
  const Lock lock(mutex_);
  wait_meter_ = meter;
  wait_mark_ = {.time_s = now_s(), .acknowledged_bytes = static_cast<double>(written_bytes_)};
}

bool Sender::is_idle() {
  const Lock lock(mutex_);
  return open_.empty() && !dialer_.is_dialing();
}

std::size_t Sender::give_way() {
  const Lock lock(mutex_);
  return control_ ? control_->give_way() : 0;
}

bool Sender::watch_sockets(Poller& poller) {
  bool has_work =
      dialer_.watch(poller) || receiver_.failure != 0 || (!lanes_.empty() && can_prepare());
  for (std::size_t i = 0; i < lanes_.size(); ++i)
    if (has_work_for(i)) poller.watch(lanes_[i]->socket, Socket::Direction::write);
  if (is_holding_back()) {
    has_work |= may_have_drained();
    poller.wake_by(Clock::now() + std::chrono::milliseconds(1));
  }
  return has_work;
}

bool Sender::advance() {
  if (lanes_.empty()) return connect_first_socket();
  if (receiver_.failure != 0) return finish_after_failure();
  if (control_) control_->advance(queued_bytes_, lanes_.front()->socket);
  // The control socket comes first, since a receiver with few descriptors accepts only one more.
  if (has_large_messages_ && !(control_ && control_->is_dialing())) adjust_sockets();
  limit_unsent();
  // Before each large message, the sender learns what the receiver has lost or completed.
  if (can_prepare() && !unqueued_.empty() && unqueued_.front()->next.index == 0 &&
      (unqueued_.front()->data.size() >= kMinLargeBytes || receiver_.is_late))
    read_replies();
  const bool prepares = can_prepare();
  if (prepares) prepare_piece();
  return write_pieces() || prepares || complete_messages() || await_receiver() || check_liveness();
}

void Sender::shut_down_sockets() noexcept {
  dialer_.stop();
  control_.reset();
  for (const auto& lane : lanes_) lane->socket.shut_down();
}

// --- preparing pieces ----------------------------------------------------------------------------

bool Sender::can_prepare() const {
  return (!unqueued_.empty() || !unqueued_repeats_.empty()) &&
         queue_.size() < 2 * std::size_t{options().threads} + 2;
}

void Sender::prepare_piece() {
  // The piece keeps its place in the queue while this thread works on it.
  Piece& piece = *queue_.emplace_back(std::make_unique<Piece>());
  piece.is_repeat = !unqueued_repeats_.empty();
  piece.message = piece.is_repeat ? unqueued_repeats_.front().first : unqueued_.front();
  TransportHeader header = piece.message->next;
  header.is_repeat = piece.is_repeat;
  if (piece.is_repeat) {
    header.index = unqueued_repeats_.front().second;
    unqueued_repeats_.pop_front();
  } else if (++piece.message->next.index == piece_count(header.message_bytes, header.piece_shift)) {
    unqueued_.pop_front();
  }
  piece.payload = piece.message->data.subspan(piece_offset(header), piece_bytes(header));
  piece.message_bytes = piece.payload.size();

  const bool is_large = piece.message_bytes >= kMinLargeBytes;
  const bool adapts = is_long_path_ || wait_meter_;
  if (is_large && adapts && link_meter_.is_due(now_s(), lanes_.size())) measure_link();
  if (is_large) request_help(can_prepare());
  if (encoder_) encode(piece, header);
  header.payload_bytes = static_cast<std::uint32_t>(piece.payload.size());
  piece.header = write_header(header, endpoint_.secret);
  piece.is_prepared = true;
}

void Sender::encode(Piece& piece, TransportHeader& header) {
  Message& message = *piece.message;
  OutgoingPiece outgoing{
      .data = piece.payload,
      .message = message.number,
      .offset = piece_offset(header),
      .is_repeat = piece.is_repeat,
  };
  choose_effort(outgoing, message);
  choose_history_use(outgoing);
  EncodedPiece encoded;
  {
    const Unlocked unlocked(mutex_);
    piece.buffer = context().buffers().take();
    encoded = encoder_->encode(outgoing, piece.buffer);
    header.is_coded = encoded.payload_bytes > 0;
    if (header.is_coded) {
      piece.payload = ByteSpan(piece.buffer).first(encoded.payload_bytes);
    } else if (piece.is_repeat) {
      // An acknowledgment can end the send while a socket has taken only a part of the repeat.
      std::ranges::copy(piece.payload, piece.buffer.begin());
      piece.payload = ByteSpan(piece.buffer).first(piece.payload.size());
    } else {
      context().buffers().give_back(std::move(piece.buffer));
    }
  }
  header.checksum = encoded.checksum;
  if (encoded.needed_messages > 0) {
    header.distance = static_cast<std::uint16_t>(
        std::min<std::uint64_t>(outgoing.message + 1 - encoded.needed_messages, UINT16_MAX));
  }
  const std::size_t replaced = encoded.tally[SentAs::reference] + encoded.tally[SentAs::delta];
  header.is_dependent = replaced > 0;
  if (header.is_dependent) {
    // The payload also holds the piece's other blocks, which would have been sent in any case.
    const std::size_t others = piece.message_bytes - replaced;
    const std::size_t own = piece.payload.size() - std::min(piece.payload.size(), others);
    waiting_rule_.on_dependent_piece(situation(), replaced, own);
    message.dependent[header.index] = {.bytes = replaced, .payload_bytes = piece.payload.size()};
  }
  if (!piece.is_repeat) {
    message.completion.tally += encoded.tally;
    message.completion.payloads += encoded.payloads;
  }
  if (const CodingSample& sample = encoded.coding; sample.input_bytes > 0)
    coding_rule_.record_coding(sample.input_bytes, sample.output_bytes, sample.seconds);
  strong_rules_.tensor.record(encoded.strong_coding.tensor);
  strong_rules_.delta.record(encoded.strong_coding.delta);
}

void Sender::choose_history_use(OutgoingPiece& piece) {
  piece.obstacle = control_ ? control_->obstacle() : Obstacle::peer_has_no_history;
  if (piece.obstacle != Obstacle::none) return;
  // A reply waits behind the backlog, which a quick series of small pieces can build up unseen.
  if (piece.data.size() < kUnsampledPieceBytes && waiting_rule_.needs_sample()) sample_link();
  const WaitingRule::Situation now = situation();
  piece.obstacle = receiver_.is_late ? Obstacle::peer_is_behind : waiting_rule_.obstacle(now);
  piece.may_store = waiting_rule_.would_pay(now);
  piece.skips_history = piece.effort == Effort::low && !piece.may_store &&
                        now.open_bytes <= LoneMessages::kSmallBytes && lone_messages_.prevail();
}

void Sender::choose_effort(OutgoingPiece& piece, Message& message) {
  // Each thread needs a piece of its own.
  const std::size_t waiting = std::max<std::size_t>(message.data.size(), unwritten_bytes_);
  const std::size_t pieces = piece.data.empty() ? 1 : waiting / piece.data.size();
  const double threads = std::min(context().workers().parallelism(), static_cast<double>(pieces));
  const double measured_wait = context().wait_meter()->seconds_per_byte();
  const double wait =
      std::max(lone_messages_.discount(measured_wait, lanes_.front()->state, waiting),
               receiver_.arrival_s_per_byte);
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

LinkSample Sender::sample_link() {
  LinkSample sample{.time_s = now_s(), .written_bytes = written_bytes_};
  for (const auto& lane : lanes_) {
    lane->state = lane->socket.state();
    add_socket(sample, lane->state);
  }
  waiting_rule_.on_sample(sample);
  return sample;
}

void Sender::measure_link() {
  const LinkSample sample = sample_link();
  link_meter_.record(sample, lanes_.size());
  if (wait_meter_) wait_meter_->record(sample, lanes_.size(), wait_mark_);
}

// --- writing pieces ------------------------------------------------------------------------------

// Linux limits each socket's share of the host's queue, so many sockets can overflow it. One that
// loses all its packets there then stalls for 200 ms.
bool Sender::is_holding_back() const {
  return lanes_in_use_ > 1 && !is_long_path_ && !receiver_.is_stalled && !queue_.empty() &&
         link_meter_.may_be_full(written_bytes_);
}

bool Sender::may_have_drained() const {
  return written_bytes_ > link_meter_.sampled_bytes() || link_meter_.is_due(now_s(), lanes_.size());
}

bool Sender::has_work_for(std::size_t lane) const {
  if (lanes_[lane]->is_busy || receiver_.failure != 0) return false;
  if (lanes_[lane]->piece) return true;
  if (lane >= lanes_in_use_ || queue_.empty() || !queue_.front()->is_prepared) return false;
  if (is_holding_back()) return false;
  // A small payload waits for the next pieces of its message, so that one write takes them all.
  const Piece& next = *queue_.front();
  return next.payload.size() >= kMaxJoinedBytes || !can_prepare() || unqueued_.empty() ||
         unqueued_.front() != next.message;
}

bool Sender::write_pieces() {
  const std::size_t count = lanes_.size();
  if (count == 1 && !lacks_sockets()) {
    bool has_written = false;
    while (has_work_for(0) && write_to(*lanes_[0])) {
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
    const Unlocked unlocked(mutex_);
    ready = Socket::ready(std::span(sockets).first(count), Socket::Direction::write);
  }
  // A socket counts as full when a third of its buffer is still free. NCCL would fill that too,
  // which matters if it is the only one in use, or if the receiver has stalled.
  if (lanes_in_use_ == 1 && !lacks_sockets()) ready.set(0);
  if (receiver_.is_stalled && !lacks_sockets()) {
    const auto held = [](const auto& lane) { return lane->state.unacknowledged_bytes; };
    const std::span used = std::span(lanes_).first(std::min(lanes_in_use_, count));
    ready.set(std::ranges::min_element(used, {}, held) - used.begin());
    for (std::size_t i = 0; i < count; ++i) ready[i] = ready[i] || lanes_[i]->piece;
  }
  // The lanes take turns, so that all of them keep a large congestion window.
  bool has_written = false;
  for (std::size_t i = 0, first = next_lane_; i < count; ++i) {
    const std::size_t lane = (first + i) % count;
    if (!ready[lane] || !has_work_for(lane)) continue;
    if (!lanes_[lane]->piece) next_lane_ = lane + 1;
    has_written |= write_to(*lanes_[lane]);
  }
  return has_written;
}

std::unique_ptr<Sender::Piece> Sender::take_pieces() {
  std::unique_ptr<Piece> first = std::move(queue_.front());
  queue_.pop_front();
  if (first->is_repeat) {
    first->message->completion.repeated_bytes += first->header.size() + first->payload.size();
    return first;
  }
  // Joining stops at the size of an uncoded piece, which keeps the sockets evenly loaded.
  const std::size_t limit = first->buffer.empty() ? 0 : first->message_bytes;
  for (; !queue_.empty(); queue_.pop_front()) {
    Piece& next = *queue_.front();
    if (!next.is_prepared || next.is_repeat || next.message != first->message) break;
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

bool Sender::write_to(Lane& lane) {
  if (!lane.piece) lane.piece = take_pieces();
  Piece& piece = *lane.piece;
  const std::size_t in_header = std::min(piece.written, piece.header.size());
  IoResult result;
  lane.is_busy = true;
  {
    const Unlocked unlocked(mutex_);
    result = lane.socket.write(ByteSpan(piece.header).subspan(in_header),
                               piece.payload.subspan(piece.written - in_header));
  }
  lane.is_busy = false;
  if (receiver_.failure == 0) receiver_.failure = result.error;
  piece.written += result.bytes;
  written_bytes_ += result.bytes;
  lane.state.unacknowledged_bytes += result.bytes;
  if (control_ && result.bytes > 0) waiting_rule_.on_write(now_s(), result.bytes);
  const bool is_written = piece.written == piece.header.size() + piece.payload.size();
  is_backed_up_ |= !is_written;
  if (is_long_path_ && !dialer_.is_dialing() && result.bytes > 0) {
    // A send buffer that limits the path holds only bytes in flight, and the others wait here.
    TcpState state = lane.state;
    if (is_backed_up_) state.unsent_bytes += unwritten_bytes_;
    socket_count_.record(now_s(), result.bytes, state);
  }
  if (!is_written) return result.bytes > 0 || result.error != 0;
  Message& message = *piece.message;
  if (piece.is_repeat) {
    --message.unwritten_repeats;
  } else {
    message.completion.wire_bytes += piece.written;
    message.unwritten_pieces -= piece.count;
    unwritten_bytes_ -= piece.message_bytes;
    if (unwritten_bytes_ == 0) is_backed_up_ = false;
  }
  context().buffers().give_back(std::move(piece.buffer));
  lane.piece.reset();
  complete_messages();
  return true;
}

// --- completing sends ----------------------------------------------------------------------------

bool Sender::complete_messages() {
  const std::size_t before = open_.size();
  for (; !open_.empty() && open_.front()->unwritten_pieces == 0; open_.pop_front()) {
    Message& message = *open_.front();
    // A receiver that is gone asks for nothing, and NCCL's sockets would have finished this send.
    const bool is_settled = message.number < receiver_.complete_messages || receiver_.failure != 0;
    if (!is_settled && (!message.dependent.empty() || message.unwritten_repeats > 0)) break;
    if (message.unwritten_repeats > 0) {
      std::erase_if(unqueued_repeats_,
                    [&](const auto& each) { return each.first.get() == &message; });
      const auto is_own = [&](const auto& piece) { return piece->message.get() == &message; };
      std::erase_if(queue_, [&](const auto& piece) { return is_own(piece) && piece->is_prepared; });
      if (std::ranges::any_of(queue_, is_own)) break;  // A thread is still reading the message.
    }
    message.completion.wire_bytes += message.completion.repeated_bytes;
    message.completion.sockets = socket_count_.decision();
    message.completion.is_done = true;
    count_event();
  }
  if (open_.size() == before) return false;
  if (open_.empty()) set_has_open_messages(false);
  return true;
}

bool Sender::read_replies() {
  bool has_read = false;
  while (const std::optional<Reply> reply = control_ ? control_->receive() : std::nullopt) {
    has_read = true;
    if (reply->kind == Reply::Kind::lost) {
      encoder_->on_loss({.segment = reply->number, .is_memory_short = reply->value != 0});
    } else if (reply->kind == Reply::Kind::again) {
      const auto message = std::ranges::find(open_, reply->value, &Message::number);
      if (message != open_.end()) repeat(*message, reply->number);
    } else if (reply->kind == Reply::Kind::done) {
      receiver_.arrival_s_per_byte = 1e-12 * reply->number;
      if (reply->value <= receiver_.complete_messages || reply->value > next_message_) continue;
      const std::size_t awaited_before = situation().awaited_bytes;
      receiver_.complete_messages = reply->value;
      if (const auto now = situation(); now.awaited_bytes < awaited_before)
        waiting_rule_.on_reply(now);
      receiver_.last_progress = Clock::now();
      receiver_.is_late = false;
    }
  }
  if (has_read) complete_messages();
  return has_read;
}

void Sender::repeat(std::shared_ptr<Message> message, std::uint32_t index) {
  const auto piece = message->dependent.extract(index);
  if (!piece) return;  // It is being repeated already.
  waiting_rule_.on_waste(piece.mapped().payload_bytes);
  ++message->unwritten_repeats;
  unqueued_repeats_.emplace_back(std::move(message), index);
}

bool Sender::is_awaiting_reply() const {
  return std::ranges::any_of(open_, [&](const auto& message) GRADWIRE_REQUIRES(mutex_) {
    return message->number >= receiver_.complete_messages &&
           (!message->dependent.empty() || message->unwritten_repeats > 0);
  });
}

WaitingRule::Situation Sender::situation() const {
  WaitingRule::Situation now{.time_s = now_s(), .is_receiving = context().waiting_receivers() > 0};
  for (const std::shared_ptr<Message>& message : open_) {
    now.open_bytes += message->data.size();
    if (message->number < receiver_.complete_messages) continue;
    for (const auto& [index, piece] : message->dependent) now.awaited_bytes += piece.bytes;
  }
  return now;
}

bool Sender::await_receiver() {
  // The receivers of a group, which has no encoder, always read.
  if (!encoder_ || open_.empty()) return false;
  if (is_awaiting_reply() && read_replies()) return true;
  if (const Clock::time_point now = Clock::now(); now >= receiver_.next_check) watch_receiver(now);
  if (!receiver_.is_late && control_ && control_->obstacle() == Obstacle::none) return false;
  const std::size_t before = unqueued_repeats_.size();
  for (const std::shared_ptr<Message>& message : open_)
    while (!message->dependent.empty()) repeat(message, message->dependent.begin()->first);
  return unqueued_repeats_.size() > before;
}

void Sender::watch_receiver(Clock::time_point now) {
  const WaitingRule::Situation waiting = situation();
  const Clock::duration interval = waiting.awaited_bytes > 0 ? kProgressInterval : kStallTime;
  if (waiting.awaited_bytes == 0 && now < receiver_.last_progress + interval) return;
  receiver_.next_check = now + interval;
  const LinkSample sample = sample_link();
  const std::uint64_t acknowledged = sample.written_bytes - sample.unacknowledged_bytes;
  const bool has_moved = std::exchange(receiver_.acknowledged_bytes, acknowledged) != acknowledged;
  if (has_moved) receiver_.last_progress = now;
  const auto silence =
      now - receiver_.last_progress - 2 * std::chrono::duration<double>(sample.round_trip_s);
  receiver_.is_stalled = !has_moved && (receiver_.is_stalled || silence >= kStallTime);
  // Only a receiver that owes an acknowledgment will show by one that it is back.
  if (waiting.awaited_bytes == 0 || receiver_.is_late || !waiting_rule_.has_run_out(waiting))
    return;
  waiting_rule_.on_silence(waiting);
  receiver_.is_late = true;
}

// TCP sends no keep-alive probes while data is unacknowledged, and retransmits for 15 minutes.
bool Sender::check_liveness() {
  if (Clock::now() < receiver_.next_liveness_check) return false;
  receiver_.next_liveness_check = Clock::now() + std::chrono::seconds(1);
  for (const auto& lane : lanes_)
    if (receiver_.failure == 0) receiver_.failure = lane->socket.check_peer(options().timeout);
  return receiver_.failure != 0;
}

// A receiver may close as soon as it has its last message, and that can overtake its reply.
bool Sender::finish_after_failure() {
  if (std::ranges::any_of(lanes_, &Lane::is_busy) ||
      !std::ranges::all_of(queue_, &Piece::is_prepared))
    return false;
  complete_messages();
  throw Error(ErrorKind::transport, describe_failure(receiver_.failure));
}

// --- the sockets ---------------------------------------------------------------------------------

void Sender::adjust_sockets() {
  const bool is_extra = encoder_ && lanes_.size() >= options().min_sockets;
  const SocketPurpose purpose = is_extra ? SocketPurpose::extra_data : SocketPurpose::data;
  for (Socket& socket :
       dialer_.poll_further(socket_count_, lanes_.size(), lanes_.front()->socket, purpose))
    add_lane(std::move(socket));
  lanes_in_use_ = std::min<std::size_t>(lanes_.size(), socket_count_.decision().count);
}

// A piece cannot change its socket. One that fills the first socket before NCCL's number of them is
// open would block the connection, although the others are empty.
bool Sender::lacks_sockets() const {
  return encoder_ && has_large_messages_ &&
         lanes_.size() < std::min(options().min_sockets, socket_count_.decision().count);
}

void Sender::limit_unsent() {
  std::size_t limit = lanes_.size() == 1 ? 0 : kUnsentBytes / 2;
  if (is_long_path_) limit = std::max(kUnsentBytes / lanes_in_use_, kMinUnsentBytesPerSocket);
  // The kernel must buffer as much as it does for NCCL's sockets while the receiver has stalled,
  // and for a rank that only sends, which can go on as soon as the kernel has its bytes.
  const bool only_sends = encoder_ && lanes_.size() == 1 && context().waiting_receivers() == 0;
  if (receiver_.is_stalled || only_sends) limit = 0;
  if (lacks_sockets()) limit = kMinUnsentBytesPerSocket;
  for (const auto& lane : lanes_)
    if (std::exchange(lane->unsent_limit, limit) != limit) lane->socket.limit_unsent(limit);
}

}  // namespace gradwire::transport
