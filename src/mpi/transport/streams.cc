#include "mpi/transport/streams.h"

#include <algorithm>

#include "mpi/transport/reserve.h"

namespace gradwire::mpi {
namespace {

/// The first of several fragments has this tag plus the number of later ones, which have Tag::data.
constexpr int kFragmentedTag = 16;
static_assert(kFragmentedTag + kLargestSegment / kFragmentBytes <= 32767,
              "MPI guarantees no higher tag");

Segment buffer_for(const Arrived& arrived) {
  const auto bytes = std::make_shared<Bytes>(arrived.bytes);
  return {.peer = arrived.peer, .bytes = *bytes, .owner = bytes};
}

}  // namespace

void Streams::post(Direction direction, Segment segment, Tag tag, std::size_t later_fragments,
                   Transfers& transfers) {
  int length = to_int(segment.bytes.size() - later_fragments * kFragmentBytes);
  int mpi_tag =
      later_fragments == 0 ? static_cast<int>(tag) : kFragmentedTag + to_int(later_fragments);
  transfers.push_back({
      .segment = std::move(segment),
      .requests = std::vector<MPI_Request>(1 + later_fragments, MPI_REQUEST_NULL),
  });
  ++pending_;
  MPI_Comm comm = communicator_->probed();
  auto& [kept, requests] = transfers.back();
  const int peer = static_cast<int>(kept.peer);
  std::uint8_t* at = kept.bytes.data();
  for (MPI_Request& request : requests) {
    if (direction == Direction::send) {
      check(MPI_Isend(at, length, MPI_BYTE, peer, mpi_tag, comm, &request), "MPI_Isend");
    } else {
      check(MPI_Irecv(at, length, MPI_BYTE, peer, mpi_tag, comm, &request), "MPI_Irecv");
    }
    at += length;
    length = kFragmentBytes;
    mpi_tag = static_cast<int>(Tag::data);
  }
}

void Streams::send_text(unsigned peer, Tag tag, const std::string& text) {
  const auto bytes = std::make_shared<Bytes>(text.begin(), text.end());
  send_whole(tag, {.peer = peer, .bytes = *bytes, .owner = bytes});
}

void Streams::send_to_all(Tag tag, const std::string& text) {
  const auto bytes = std::make_shared<Bytes>(text.begin(), text.end());
  for (unsigned peer = 0; peer < communicator_->world(); ++peer) {
    if (peer != communicator_->rank())
      send_whole(tag, {.peer = peer, .bytes = *bytes, .owner = bytes});
  }
}

void Streams::send_whole(Tag tag, Segment segment) {
  post(Direction::send, std::move(segment), tag, 0, texts_);
}

void Streams::send(Segment segment) {
  const bool in_fragments = communicator_->has_fragments(communicator_->rank(), segment.peer);
  Transfers& transfers = sends_[segment.peer];
  const std::size_t bytes = segment.bytes.size();
  const std::size_t later_fragments = in_fragments && bytes > 0 ? (bytes - 1) / kFragmentBytes : 0;
  post(Direction::send, std::move(segment), Tag::data, later_fragments, transfers);
}

std::optional<Arrived> Streams::look(unsigned peer) const {
  return probe(static_cast<int>(peer), MPI_ANY_TAG);
}

std::optional<Arrived> Streams::look_at_any(std::optional<Tag> tag) const {
  return probe(MPI_ANY_SOURCE, tag ? static_cast<int>(*tag) : MPI_ANY_TAG);
}

std::optional<Arrived> Streams::probe(int source, int tag) const {
  int found = 0;
  int bytes = 0;
  MPI_Status status;
  check(MPI_Iprobe(source, tag, communicator_->probed(), &found, &status), "MPI_Iprobe");
  if (found == 0) return std::nullopt;
  check(MPI_Get_count(&status, MPI_BYTE, &bytes), "MPI_Get_count");
  if (bytes < 0) throw Broken("MPI_Get_count failed: a message without a length");
  const auto peer = static_cast<unsigned>(status.MPI_SOURCE);
  const auto first = static_cast<std::size_t>(bytes);
  if (status.MPI_TAG < kFragmentedTag)
    return Arrived{.peer = peer, .tag = static_cast<Tag>(status.MPI_TAG), .bytes = first};
  const auto later = static_cast<std::size_t>(status.MPI_TAG - kFragmentedTag);
  return Arrived{.peer = peer, .bytes = first + later * kFragmentBytes, .later_fragments = later};
}

std::optional<std::string> Streams::receive_text(const Arrived& arrived) {
  Transfers& transfers = incoming_texts_[arrived.peer];
  if (transfers.empty()) {
    post(Direction::receive, buffer_for(arrived), arrived.tag, 0, transfers);
  }
  const Segment text = transfers.front().segment;
  if (!take_ended(transfers)) return std::nullopt;
  return std::string(text.bytes.begin(), text.bytes.end());
}

void Streams::receive(Segment segment, const Arrived& arrived) {
  Transfers& transfers = receives_[segment.peer];
  post(Direction::receive, std::move(segment), Tag::data, arrived.later_fragments, transfers);
}

void Streams::receive_piece(const Arrived& arrived) {
  post(Direction::receive, buffer_for(arrived), Tag::broadcast, 0, pieces_);
}

std::optional<Segment> Streams::take_piece() {
  if (pieces_.empty()) return std::nullopt;
  Segment piece = pieces_.front().segment;
  return take_ended(pieces_) ? std::optional(std::move(piece)) : std::nullopt;
}

bool Streams::discard(const Arrived& arrived) {
  // One message at a time leaves the memory of a rank that has run out of it to MPI.
  is_quiet();
  if (!std::ranges::all_of(receives_, &Transfers::empty)) return false;
  try {
    post(Direction::receive, buffer_for(arrived), arrived.tag, arrived.later_fragments,
         receives_[arrived.peer]);
    return true;
  } catch (const std::bad_alloc&) {
    if (release_reserve() || !is_quiet()) return false;
    throw;
  }
}

bool Streams::take_ended(Transfers& transfers) {
  if (transfers.empty()) return false;
  std::vector<MPI_Request>& requests = transfers.front().requests;
  if (!all_ended(requests.data(), requests.size())) return false;
  transfers.pop_front();
  --pending_;
  return true;
}

bool Streams::is_quiet() {
  if (pending_ == 0) return true;
  const auto drain = [&](Transfers& transfers) {
    while (take_ended(transfers)) {
    }
  };
  drain(texts_);
  drain(pieces_);
  for (Transfers& transfers : sends_) drain(transfers);
  for (Transfers& transfers : receives_) drain(transfers);
  return pending_ == 0;
}

}  // namespace gradwire::mpi
