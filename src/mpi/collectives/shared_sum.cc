#include "mpi/collectives/shared_sum.h"

#include <algorithm>

namespace gradwire::mpi {
namespace {

constexpr std::size_t kStagedRounds = 2;
constexpr std::size_t kLargestSlot = std::size_t{64} << 10U;
/// So much is added in place before the other collectives get a turn.
constexpr std::size_t kBytesInPlace = std::size_t{1} << 20U;
constexpr std::uint64_t kNotShared = UINT64_MAX;

}  // namespace

Ownership Ownership::in_equal_shares(std::size_t ranks, std::size_t bytes) {
  Ownership ownership(ranks);
  const std::size_t share = (bytes / ranks + kCacheLine) / kCacheLine * kCacheLine;
  for (std::size_t at = 0; at < bytes; at += share)
    ownership.give(at / share, at, std::min(share, bytes - at));
  return ownership;
}

void Ownership::give(std::size_t owner, std::size_t offset, std::size_t bytes) {
  const std::size_t begin = bytes_of(owner);
  stretches_[owner].push_back({.offset = offset, .begin = begin, .end = begin + bytes});
}

std::size_t Ownership::bytes_of(std::size_t owner) const {
  return stretches_[owner].empty() ? 0 : stretches_[owner].back().end;
}

template <typename Visit>
void Ownership::for_each(std::size_t owner, std::size_t first, std::size_t bytes,
                         const Visit& visit) const {
  const std::vector<Stretch>& all = stretches_[owner];
  auto stretch = std::ranges::upper_bound(all, first, {}, &Stretch::end);
  for (; stretch != all.end() && stretch->begin < first + bytes; ++stretch) {
    const std::size_t begin = std::max(first, stretch->begin);
    visit(stretch->offset + begin - stretch->begin, begin - first,
          std::min(first + bytes, stretch->end) - begin);
  }
}

SharedSum::SharedSum(Context& context, const Addition& addition, const Ownership& ownership,
                     Buffers buffers, Halves halves)
    : context_(&context),
      addition_(addition),
      ownership_(&ownership),
      buffers_(halves == Halves::results ? Buffers::in_place(buffers.out) : buffers),
      halves_(halves),
      turns_(&context.shared[halves == Halves::results ? 1 : 0]),
      ticket_(turns_->tickets++),
      own_(context.communicator->local_rank()),
      ranks_(static_cast<unsigned>(context.communicator->node().size())),
      slot_bytes_(std::min(kLargestSlot, sizeof(Staging::Area) / kStagedRounds / ranks_ / 64 * 64)),
      areas_(ranks_),
      shared_(ranks_),
      terms_(ranks_),
      outputs_(ranks_) {}

SharedLayout::Queue& SharedSum::queue_of(unsigned rank) const {
  return context_->communicator->memory().layout_of(rank).queues[halves_ == Halves::results ? 1
                                                                                            : 0];
}

std::uint8_t* SharedSum::slot(unsigned rank, std::uint64_t round, unsigned owner) const {
  const std::size_t half = (turns_->rounds + round) % kStagedRounds;
  return areas_[rank] + (half * ranks_ + owner) * slot_bytes_;
}

/// A peer must have staged a round.
void SharedSum::find_area(unsigned rank) {
  Staging& staging = context_->communicator->memory().staging_at(queue_of(rank).staging);
  areas_[rank] = staging.areas[halves_ == Halves::results ? 1 : 0].data();
}

bool SharedSum::have_all(std::atomic<std::uint64_t> Queue::* counter, std::uint64_t rounds) const {
  for (unsigned rank = 0; rank < ranks_; ++rank) {
    if ((queue_of(rank).*counter).load(std::memory_order_acquire) < turns_->rounds + rounds)
      return false;
  }
  return true;
}

void SharedSum::announce() {
  Queue& queue = queue_of(own_);
  queue.signature = context_->signature;
  NodeMemory& memory = context_->communicator->memory();
  queue.staging = memory.take_staging();
  find_area(own_);
  if (buffers_.is_in_place()) shared_buffers_ = memory.buffers_for(buffers_.in.data());
  queue.offset =
      shared_buffers_.empty()
          ? kNotShared
          : static_cast<std::uint64_t>(buffers_.in.data() - shared_buffers_[own_]->bytes().data());
  queue.announced.store(turns_->rounds + 1, std::memory_order_release);
  stage_ = queue.offset == kNotShared ? Stage::staged : Stage::announced;
  for (unsigned owner = 0; owner < ranks_; ++owner)
    rounds_ = std::max(rounds_, (ownership_->bytes_of(owner) + slot_bytes_ - 1) / slot_bytes_);
}

/// The vote may still be open, so a peer's buffer is touched only if that peer makes the same call.
bool SharedSum::meet() {
  if (!have_all(&Queue::announced, 1)) return false;
  Stage next = Stage::in_place;
  for (unsigned rank = 0; rank < ranks_; ++rank) {
    const Queue& queue = queue_of(rank);
    if (queue.signature != context_->signature) return false;
    if (queue.offset == kNotShared) {
      next = Stage::staged;
    } else {
      shared_[rank] = shared_buffers_[rank]->bytes().data() + queue.offset;
    }
  }
  stage_ = next;
  if (stage_ == Stage::in_place) rounds_ = 1;
  return true;
}

/// Works on so many bytes of `terms_` and `outputs_`, which are given by rank.
void SharedSum::serve(std::size_t offset, std::size_t bytes) {
  std::swap(outputs_.front(), outputs_[own_]);
  if (halves_ != Halves::results) {
    addition_(offset, terms_, bytes,
              std::span(outputs_).first(halves_ == Halves::sums ? 1 : ranks_));
    return;
  }
  for (std::uint8_t* const output : std::span(outputs_).subspan(1))
    std::copy_n(terms_[own_], bytes, output);
}

bool SharedSum::work_in_place() {
  if (summed_ > 0) {
    if (have_all(&Queue::summed, 1)) finish();
    return is_done();
  }
  const auto work = [&](std::size_t offset, std::size_t /*at*/, std::size_t bytes) {
    for (unsigned rank = 0; rank < ranks_; ++rank)
      terms_[rank] = outputs_[rank] = shared_[rank] + offset;
    serve(offset, bytes);
  };
  ownership_->for_each(own_, worked_bytes_, kBytesInPlace, work);
  worked_bytes_ += kBytesInPlace;
  if (worked_bytes_ >= ownership_->bytes_of(own_))
    queue_of(own_).summed.store(turns_->rounds + ++summed_, std::memory_order_release);
  return true;
}

void SharedSum::stage() {
  for (unsigned owner = 0; owner < ranks_ && halves_ != Halves::results; ++owner) {
    if (owner == own_) continue;
    std::uint8_t* const to = slot(own_, staged_, owner);
    ownership_->for_each(owner, staged_ * slot_bytes_, slot_bytes_,
                         [&](std::size_t offset, std::size_t at, std::size_t bytes) {
                           std::copy_n(&buffers_.in[offset], bytes, to + at);
                         });
  }
  queue_of(own_).staged.store(turns_->rounds + ++staged_, std::memory_order_release);
}

void SharedSum::sum() {
  for (unsigned rank = 0; rank < ranks_ && summed_ == 0; ++rank) find_area(rank);
  const auto work = [&](std::size_t offset, std::size_t at, std::size_t bytes) {
    for (unsigned rank = 0; rank < ranks_; ++rank)
      terms_[rank] = outputs_[rank] = slot(rank, summed_, own_) + at;
    terms_[own_] = &buffers_.in[offset];
    outputs_[own_] = &buffers_.out[offset];
    serve(offset, bytes);
  };
  ownership_->for_each(own_, summed_ * slot_bytes_, slot_bytes_, work);
  queue_of(own_).summed.store(turns_->rounds + ++summed_, std::memory_order_release);
}

void SharedSum::collect() {
  for (unsigned owner = 0; owner < ranks_ && halves_ != Halves::sums; ++owner) {
    if (owner == own_) continue;
    const std::uint8_t* const from = slot(own_, collected_, owner);
    ownership_->for_each(owner, collected_ * slot_bytes_, slot_bytes_,
                         [&](std::size_t offset, std::size_t at, std::size_t bytes) {
                           std::copy_n(from + at, bytes, &buffers_.out[offset]);
                         });
  }
  if (++collected_ == rounds_) finish();
}

bool SharedSum::work_in_rounds() {
  const std::uint64_t before = staged_ + summed_ + collected_;
  if (staged_ < std::min(rounds_, collected_ + kStagedRounds)) stage();
  if (collected_ < summed_ && have_all(&Queue::summed, collected_ + 1)) collect();
  if (summed_ < staged_ && have_all(&Queue::staged, summed_ + 1)) sum();
  return staged_ + summed_ + collected_ > before;
}

void SharedSum::finish() {
  const std::vector<unsigned>& node = context_->communicator->node();
  for (unsigned rank = 0; rank < ranks_; ++rank) {
    if (rank != own_ && halves_ != Halves::results)
      context_->count_uncoded(&ExchangeStats::to_owners, node[rank], ownership_->bytes_of(rank));
    if (rank != own_ && halves_ != Halves::sums)
      context_->count_uncoded(&ExchangeStats::from_owners, node[rank], ownership_->bytes_of(own_));
  }
  turns_->rounds += rounds_;
  ++turns_->served;
  stage_ = Stage::done;
}

bool SharedSum::progress() {
  if (turns_->served != ticket_) return false;
  if (stage_ == Stage::queued) announce();
  if (stage_ == Stage::announced && !meet()) return false;
  return stage_ == Stage::in_place ? work_in_place() : work_in_rounds();
}

}  // namespace gradwire::mpi
