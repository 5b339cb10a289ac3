#include "mpi/transport/ballot_box.h"

#include <algorithm>

namespace gradwire::mpi {
namespace {

constexpr unsigned kMostPeersOfMessages = 8;
constexpr int kBallotTag = 0;

/// Some releases of MPI compare unsigned numbers as signed ones. This keeps their order as such.
void flip_signs(std::span<std::uint64_t> words) {
  for (std::uint64_t& word : words) word ^= std::uint64_t{1} << 63U;
}

}  // namespace

BallotBox::BallotBox(const Communicator& communicator)
    : communicator_(&communicator), ballots_(communicator.world()), requests_(1, MPI_REQUEST_NULL) {
  if (communicator.is_all_shared() || !carries_values()) return;
  inboxes_.resize(communicator.world() * kBallotBytes);
  requests_.resize(2 * std::size_t{communicator.world()}, MPI_REQUEST_NULL);
  statuses_.resize(requests_.size());
}

bool BallotBox::carries_values() const noexcept {
  return communicator_->is_all_shared() || communicator_->world() <= kMostPeersOfMessages;
}

std::span<std::uint8_t> BallotBox::inbox_of(unsigned rank) {
  return std::span(inboxes_).subspan(rank * kBallotBytes, kBallotBytes);
}

void BallotBox::cast(Rule rule, std::span<const std::uint64_t> words,
                     std::optional<std::uint64_t> slot, ByteSpan values) {
  const unsigned rank = communicator_->rank();
  rule_ = rule;
  combined_ = words.size();
  head_bytes_ = words.size_bytes() + (slot ? sizeof *slot : 0);
  words_.assign(words.begin(), words.end());
  if (slot) {
    words_.resize(combined_ + communicator_->world());
    words_[combined_ + rank] = *slot;
  }
  if (!carries_values() || head_bytes_ > kBallotBytes) {
    const bool is_maximum = rule == Rule::maximum;
    if (is_maximum) flip_signs(words_);
    check(MPI_Iallreduce(MPI_IN_PLACE, words_.data(), to_int(words_.size()), MPI_INT64_T,
                         is_maximum ? MPI_MAX : MPI_BOR, communicator_->probed(), requests_.data()),
          "MPI_Iallreduce");
    carrier_ = Carrier::reduction;
    return;
  }
  const auto write = [&](std::span<std::uint8_t> ballot) {
    std::ranges::copy(values, ballot.subspan(head_bytes_).begin());
    if (slot) store(&ballot[words.size_bytes()], *slot);
    std::ranges::copy(bytes_of(words), ballot.begin());
    return head_bytes_ + values.size();
  };
  if (communicator_->is_all_shared()) {
    SharedLayout::Mailbox& own =
        communicator_->memory().layout_of(rank).mailboxes[++shared_votes_ % 2];
    own.size = write(own.ballot);
    own.vote.store(shared_votes_, std::memory_order_release);
    collected_ = 0;
    carrier_ = Carrier::memory;
  } else {
    send_to_all(write(inbox_of(rank)));
    carrier_ = Carrier::messages;
  }
}

void BallotBox::send_to_all(std::size_t bytes) {
  const unsigned rank = communicator_->rank();
  ballots_[rank] = inbox_of(rank).first(bytes);
  for (unsigned peer = 0; peer < communicator_->world(); ++peer) {
    if (peer == rank) continue;
    check(MPI_Irecv(inbox_of(peer).data(), kBallotBytes, MPI_BYTE, static_cast<int>(peer),
                    kBallotTag, communicator_->posted(), &requests_[2 * std::size_t{peer}]),
          "MPI_Irecv");
    check(MPI_Isend(inbox_of(rank).data(), to_int(bytes), MPI_BYTE, static_cast<int>(peer),
                    kBallotTag, communicator_->posted(), &requests_[2 * std::size_t{peer} + 1]),
          "MPI_Isend");
  }
}

/// Tells whether all ballots are there.
bool BallotBox::collect() {
  const unsigned world = communicator_->world();
  if (carrier_ == Carrier::memory) {
    for (; collected_ < world; ++collected_) {
      const auto& mailbox =
          communicator_->memory().layout_of(collected_).mailboxes[shared_votes_ % 2];
      if (mailbox.vote.load(std::memory_order_acquire) != shared_votes_) return false;
      ballots_[collected_] = std::span(mailbox.ballot).first(mailbox.size);
    }
    return true;
  }
  int ended = 0;
  check(MPI_Testall(to_int(requests_.size()), requests_.data(), &ended, statuses_.data()),
        "MPI_Testall");
  for (unsigned peer = 0; peer < world && ended != 0; ++peer) {
    if (peer == communicator_->rank()) continue;
    int bytes = 0;
    check(MPI_Get_count(&statuses_[2 * std::size_t{peer}], MPI_BYTE, &bytes), "MPI_Get_count");
    ballots_[peer] = inbox_of(peer).first(static_cast<std::size_t>(bytes));
  }
  return ended != 0;
}

bool BallotBox::count() {
  if (carrier_ == Carrier::none) return false;
  if (carrier_ == Carrier::reduction) {
    if (!all_ended(requests_.data(), 1)) return false;
    if (rule_ == Rule::maximum) flip_signs(words_);
  } else {
    if (!collect()) return false;
    for (std::size_t rank = 0; rank < ballots_.size(); ++rank) {
      const auto word = [&](std::size_t k) { return load<std::uint64_t>(&ballots_[rank][8 * k]); };
      for (std::size_t k = 0; k < combined_; ++k)
        words_[k] = rule_ == Rule::maximum ? std::max(words_[k], word(k)) : words_[k] | word(k);
      if (words_.size() > combined_) words_[combined_ + rank] = word(combined_);
    }
  }
  carrier_ = Carrier::none;
  return true;
}

}  // namespace gradwire::mpi
