#include "mpi/collectives/direct_allreduce.h"

#include <algorithm>

namespace gradwire::mpi {
namespace {

constexpr std::size_t kRoundFragments = 4;
constexpr std::size_t kLargestWindow = std::size_t{32} << 20U;
/// Receives are posted for at most so many bytes.
constexpr std::size_t kLargestScratch = std::size_t{4} << 20U;
constexpr std::size_t kDirectAlignment = 64;

constexpr std::size_t parts_of(std::size_t whole, std::size_t part) {
  return (whole + part - 1) / part;
}

/// Returns how far a rank sends ahead of what it has added. That must cover the link's latency, but
/// more would push the sockets' buffers out of the cache.
std::size_t window_of(const Communicator& communicator) {
  constexpr double kBytesPerSecond = 25e9;  // A link of 100 Gbit/s carries half of it each way.
  return static_cast<std::size_t>(std::clamp(kBytesPerSecond * communicator.trip_s(),
                                             2.0 * kRoundFragments * kFragmentBytes,
                                             1.0 * kLargestWindow));
}

/// Two parties save a trip if both add everything, which takes the time of adding a further half.
/// A whole message also waits for its receiver's reply.
bool is_better_gathered(const Context& context, std::size_t bytes) {
  constexpr double kAddingByteS = 4e-11;
  constexpr double kLeastTripS = 1e-5;
  const double saved_s =
      context.is_whole ? 2 * kLeastTripS : std::max(context.communicator->trip_s(), kLeastTripS);
  return kAddingByteS * static_cast<double>(bytes) < saved_s;
}

}  // namespace

bool DirectAllreduce::may_be_whole(std::size_t bytes, unsigned parties) {
  return bytes / parties > 2 * kFragmentBytes && bytes <= kLargestWindow;
}

DirectAllreduce::DirectAllreduce(Context& context, int tags, const Addition& addition,
                                 std::vector<unsigned> parties, Buffers buffers, Route route)
    : context_(&context),
      tag_(tags),
      addition_(addition),
      parties_(std::move(parties)),
      own_(static_cast<std::size_t>(std::ranges::find(parties_, context.communicator->rank()) -
                                    parties_.begin())),
      buffers_(buffers),
      gathers_(route == Route::gather_merge || (route == Route::automatic && parties_.size() == 2 &&
                                                is_better_gathered(context, buffers.in.size()))),
      is_whole_(context.is_whole),
      terms_(parties_.size()) {
  const std::size_t bytes = buffers.in.size();
  const std::size_t peers = std::max<std::size_t>(parties_.size() - 1, 1);
  if (bytes == 0) return;
  share_bytes_ =
      gathers_ ? bytes : parts_of(bytes, parties_.size() * kDirectAlignment) * kDirectAlignment;
  piece_bytes_ = is_whole_
                     ? share_bytes_
                     : std::min(share_bytes_, parts_of(kRoundFragments, peers) * kFragmentBytes);
  rounds_ = parts_of(share_bytes_, piece_bytes_);
  const std::size_t scratch_bytes = std::min(window_of(*context.communicator), kLargestScratch);
  depth_ = std::min(rounds_, std::max<std::size_t>(scratch_bytes / (peers * piece_bytes_), 2));
  scratch_ = context.scratch->take(depth_ * peers * piece_bytes_);
}

std::pair<std::size_t, std::size_t> DirectAllreduce::piece_of(std::size_t party,
                                                              std::size_t round) const {
  const std::size_t share = gathers_ ? 0 : party * share_bytes_;
  const std::size_t end = std::min(share + share_bytes_, buffers_.in.size());
  const std::size_t begin = std::min(share + round * piece_bytes_, end);
  return {begin, std::min(piece_bytes_, end - begin)};
}

std::uint8_t* DirectAllreduce::scratch_of(std::size_t party, std::size_t round) const {
  const std::size_t peer = party < own_ ? party : party - 1;
  return scratch_->data() + (round % depth_ * (parties_.size() - 1) + peer) * piece_bytes_;
}

/// Each rank begins with its successor, so that they do not all send to the same one at once.
void DirectAllreduce::send_terms() {
  const std::size_t round = added_ + sends_.size();
  Batch* const batch = sends_.emplace_back(context_->posted.open(is_whole_));
  for (std::size_t k = 1; k < parties_.size(); ++k) {
    const std::size_t party = (own_ + k) % parties_.size();
    const auto [offset, bytes] = piece_of(party, round);
    context_->posted.send(batch, parties_[party], tag_, buffers_.in.subspan(offset, bytes));
    context_->count_uncoded(&ExchangeStats::to_owners, parties_[party], bytes);
  }
}

void DirectAllreduce::receive_terms() {
  const std::size_t round = added_ + receives_.size();
  Batch* const batch = receives_.emplace_back(context_->posted.open(is_whole_));
  const std::size_t bytes = piece_of(own_, round).second;
  for (std::size_t party = 0; party < parties_.size(); ++party) {
    if (party != own_)
      context_->posted.receive(batch, parties_[party], tag_, {scratch_of(party, round), bytes});
  }
}

/// This round's terms have left, so results may take their place.
void DirectAllreduce::add() {
  const auto [offset, bytes] = piece_of(own_, added_);
  const Buffers own = buffers_.part(offset, bytes);
  for (std::size_t party = 0; party < parties_.size(); ++party)
    terms_[party] = party == own_ ? own.in.data() : scratch_of(party, added_);
  addition_(offset, terms_, bytes, std::array{own.out.data()});
  if (gathers_) return;
  Batch* const batch = results_.emplace_back(context_->posted.open(is_whole_));
  for (std::size_t k = 1; k < parties_.size(); ++k) {
    const std::size_t party = (own_ + k) % parties_.size();
    const auto [begin, size] = piece_of(party, added_);
    context_->posted.receive(batch, parties_[party], tag_ + 1, buffers_.out.subspan(begin, size));
    context_->posted.send(batch, parties_[party], tag_ + 1, own.out);
    context_->count_uncoded(&ExchangeStats::from_owners, parties_[party], bytes);
  }
}

bool DirectAllreduce::progress() {
  PostedMessages& posted = context_->posted;
  bool moved = false;
  // Until the vote has confirmed the lengths, a peer's message might not fit its receive.
  while (context_->is_confirmed && receives_.size() < std::min(depth_, rounds_ - added_))
    receive_terms();
  if (!receives_.empty() && !sends_.empty() && posted.close(receives_.front()) &&
      posted.close(sends_.front())) {
    add();
    sends_.pop_front();
    receives_.pop_front();
    ++added_;
    moved = true;
  }
  const std::size_t ahead = sends_.size() * piece_bytes_ * (parties_.size() - 1);
  const std::size_t window =
      context_->is_awaited ? window_of(*context_->communicator) : kLargestWindow;
  if (added_ + sends_.size() < rounds_ && (ahead < window || sends_.size() < 2)) {
    send_terms();
    moved = true;
  }
  for (; !results_.empty() && posted.close(results_.front()); moved = true) results_.pop_front();
  return moved;
}

}  // namespace gradwire::mpi
