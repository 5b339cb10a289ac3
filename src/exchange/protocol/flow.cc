#include "exchange/protocol/flow.h"

#include <algorithm>
#include <functional>

#include "base/hash.h"
#include "base/threads/parallel.h"

namespace gradwire::exchange {

std::uint8_t* PayloadWriter::reserve(std::size_t bytes) {
  constexpr std::size_t kMost = std::size_t{1} << 31;
  if (bytes > kMost) fail(ErrorKind::limit, "a message of {} bytes, {} allowed", bytes, kMost);
  buffer_ = context_.buffers->take(kEnvelope + kPieceHeader + bytes);
  return buffer_->data() + kEnvelope + kPieceHeader;
}

std::size_t PayloadWriter::copy(ByteSpan payload) {
  std::copy_n(payload.data(), payload.size(), reserve(payload.size()));
  return payload.size();
}

Message PayloadWriter::finish(PieceHeader header, std::size_t bytes) {
  if (!buffer_) reserve(0);
  const std::span message(buffer_->data() + kEnvelope, kPieceHeader + bytes);
  header.length = static_cast<std::uint32_t>(bytes);
  header.checksum = hash64(message.subspan(kPieceHeader));
  write_header(header, message.data());
  const std::size_t buffer_bytes = buffer_->size();
  return {std::move(buffer_), message, buffer_bytes};
}

void PieceHandler::read(std::size_t piece, std::span<const Payload> payloads) {
  for (const Payload& payload : payloads)
    from_peer(payload.peer, [&] { take(payload.peer, piece, payload.bytes); });
}

Flow::Flow(const FlowShape& shape, TurnHandler& handler, Failure& failure, ExchangeStats& stats,
           WayBytes ExchangeStats::* way)
    : shape_(shape),
      handler_(handler),
      failure_(failure),
      bytes_(stats.*way),
      uncoded_bytes_(stats.inside_nodes),
      epochs_(shape.world, shape.epoch.value_or(0)),
      phases_(shape.world, shape.place.phase) {
  for (unsigned p = 0; p < shape.world && shape.links.empty(); ++p)
    if (shape.roles.linked(shape.rank, p)) linked_.to.push_back(p);
  linked_.from = linked_.to;
  if (!shape.roles.is_symmetric()) return;
  if (handler.broadcasts()) {
    reach_ = Reach::broadcast;
  } else if (shape.links.empty()) {
    reach_ = Reach::all;
  }
}

Place Flow::place(unsigned from, unsigned to, std::size_t message,
                  std::uint8_t phase) const noexcept {
  Place place = shape_.place;
  place.message = static_cast<std::uint32_t>(message);
  place.from = from;
  place.phase = phase;
  place.to = handler_.broadcasts() == (phase == shape_.place.phase) ? kEveryRank : to;
  return place;
}

bool Flow::has_other_phase() const noexcept {
  return std::ranges::any_of(phases_, [&](auto phase) { return phase != shape_.place.phase; });
}

/// A peer whose first header is damaged is taken to send the same phase as this rank.
PieceHeader Flow::read_peer_header(unsigned peer, std::size_t k, ByteSpan message) {
  const std::uint8_t claimed = claimed_phase(message);
  const std::uint8_t phase = k == 0 && claimed == shape_.other_phase ? claimed : phases_[peer];
  const PieceHeader header = read_header(message, place(peer, shape_.rank, k, phase));
  phases_[peer] = phase;
  return header;
}

std::size_t Flow::longest(unsigned peer, std::size_t turn) const {
  return kPieceHeader + (turn < handler_.pieces_from(peer) ? handler_.bound_from(peer, turn) : 0);
}

/// Calls work(i, failure) for `count` turns, in parallel where the handler allows it.
template <typename Work>
void Flow::for_turns(std::size_t count, int threads, const Work& work) {
  if (count == 1 || !handler_.is_concurrent()) {
    for (std::size_t i = 0; i < count; ++i) work(i, failure_);
    return;
  }
  std::vector<Failure> failures(count, failure_);
  parallel_for(count, threads, [&](std::size_t i, std::size_t) { work(i, failures[i]); });
  for (const Failure& failure : failures)
    if (const auto& error = failure.error()) failure_.note(error->kind(), error->what());
}

std::vector<OutgoingTurn> Flow::produce(std::size_t count, const SendContext& context,
                                        int threads) {
  job_ranks_ = context.job_ranks;
  std::vector<OutgoingTurn> turns(handler_.is_concurrent() ? count : 1);
  for_turns(turns.size(), threads, [&](std::size_t i, Failure& failure) {
    turns[i] = write_turn(produced_ + i, context, failure);
  });
  for (const OutgoingTurn& turn : turns) {
    for (const unsigned p : links(produced_++).to) {
      WayBytes& bytes = handler_.is_uncoded(p) ? uncoded_bytes_ : bytes_;
      bytes.headers += kEnvelope + kPieceHeader;
      bytes.payload += turn.messages[p].bytes.size() - kPieceHeader;
    }
  }
  return turns;
}

/// A rank that has failed goes on with empty messages, so that no peer waits.
OutgoingTurn Flow::write_turn(std::size_t k, const SendContext& context, Failure& failure) {
  Turn turn(shape_.world);
  const Message* shared = nullptr;
  for (const unsigned p : links(k).to) {
    const bool has_piece = k < handler_.pieces_to(p) && !failure.error() && !is_split_;
    if (shared != nullptr && (has_piece || reach_ == Reach::broadcast)) {
      turn[p] = *shared;
      continue;
    }
    PayloadWriter out(context);
    std::size_t bytes = 0;
    if (has_piece) failure.attempt([&] { bytes = handler_.write(p, k, out); });
    PieceHeader header{.place = place(shape_.rank, p, k, shape_.place.phase),
                       .epoch = shape_.epoch.value_or(0)};
    if (failure.error()) header.status = static_cast<std::uint8_t>(failure.error()->kind());
    turn[p] = out.finish(header, bytes);
    if ((has_piece && handler_.broadcasts()) || reach_ == Reach::broadcast) shared = &turn[p];
  }
  return {.messages = std::move(turn), .sources = links(k).from, .reach = reach_};
}

void Flow::consume(std::span<const Turn> turns, int threads) {
  const std::size_t first = consumed_;
  std::vector<std::vector<Payload>> payloads;
  for (const Turn& turn : turns) payloads.push_back(read_headers(consumed_++, turn));
  if (is_split_) return;
  for_turns(turns.size(), threads, [&](std::size_t i, Failure& failure) {
    if (!failure.error()) failure.attempt([&] { read_payloads(first + i, payloads[i]); });
  });
}

std::vector<Payload> Flow::read_headers(std::size_t k, const Turn& turn) {
  const bool names_epochs = k == 0 && shape_.epoch;
  std::vector<Payload> payloads;
  for (const unsigned p : links(k).from) {
    PieceHeader header;
    try {
      header = read_peer_header(p, k, turn[p].bytes);
      if (names_epochs) epochs_[p] = header.epoch;
      check_header(p, header, turn[p].bytes.size());
    } catch (const Error& error) {
      failure_.note(error.kind(), describe(k, PeerError(p, error)));
      lost_ |= names_epochs;
      continue;
    }
    if (header.status != 0) {
      failure_.note(ErrorKind::transport,
                    formatted("rank {} failed ({}) at {}", job_rank(job_ranks_, p),
                              error_kind_name(static_cast<ErrorKind>(header.status)), where()));
    }
    if (k < handler_.pieces_from(p))
      payloads.push_back({p, turn[p].bytes.subspan(kPieceHeader), header.checksum, phases_[p]});
  }
  if (names_epochs)
    is_split_ = std::ranges::adjacent_find(epochs_, std::not_equal_to()) != epochs_.end();
  return payloads;
}

void Flow::check_header(unsigned peer, const PieceHeader& header, std::size_t bytes) const {
  const std::size_t k = header.place.message;
  if (header.epoch != epochs_[peer])
    fail(ErrorKind::corrupt, "epoch {} found, {} expected", header.epoch, epochs_[peer]);
  if (bytes != kPieceHeader + header.length || bytes > longest(peer, k))
    fail(ErrorKind::corrupt, "{} bytes received, its header says {}, at most {} allowed", bytes,
         kPieceHeader + header.length, longest(peer, k));
}

void Flow::read_payloads(std::size_t k, std::span<const Payload> payloads) {
  try {
    for (const Payload& payload : payloads) {
      if (hash64(payload.bytes) != payload.checksum)
        fail_from(payload.peer, ErrorKind::corrupt, "its checksum does not match");
    }
    if (!payloads.empty()) handler_.read(k, payloads);
  } catch (const Error& error) {
    throw Error(error.kind(), describe(k, error));
  }
}

std::string Flow::where() const {
  if (!job_ranks_.empty()) return formatted("bucket {}", shape_.place.bucket);
  return formatted("bucket {}, step {}", shape_.place.bucket, shape_.place.step);
}

std::string Flow::describe(std::size_t k, const Error& error) const {
  const auto* const of_peer = dynamic_cast<const PeerError*>(&error);
  return formatted("message {} of {}: {}", k, where(),
                   of_peer != nullptr ? of_peer->in_job(job_ranks_).what() : error.what());
}

}  // namespace gradwire::exchange
