#include "mpi/transport/node_memory.h"

#include <algorithm>

#include <sys/resource.h>

#include "base/fail.h"

namespace gradwire::mpi {

struct NodeMemory::Stagings {
  std::mutex mutex;
  std::vector<std::shared_ptr<SharedSegment>> all;
  std::vector<bool> is_taken;

  /// It needs the lock.
  bool grow() {
    std::shared_ptr<SharedSegment> made = SharedSegment::create(sizeof(Staging));
    if (!made) return false;
    is_taken.resize(all.size() + 1);
    all.push_back(std::move(made));
    return true;
  }
};

NodeMemory::NodeMemory()
    : stagings_(common_to_process<Stagings>()),
      layouts_{SharedSegment::create(sizeof(SharedLayout))} {
  const std::scoped_lock lock(stagings_->mutex);
  if (!stagings_->all.empty() || stagings_->grow()) first_staging_ = stagings_->all.front();
}

NodeMemory::Offer NodeMemory::offer() const {
  if (!layouts_[0] || !first_staging_) return {};
  return {.layout = layouts_[0]->address(), .staging = first_staging_->address()};
}

bool NodeMemory::map(std::span<const Offer> offers, unsigned own) {
  if (offers[own].layout.bytes == 0 || !layouts_[0]->allocate() || !first_staging_->allocate())
    return false;
  own_ = own;
  layouts_.resize(offers.size());
  buffers_.resize(offers.size());
  std::swap(layouts_.front(), layouts_[own]);
  for (unsigned rank = 0; rank < offers.size(); ++rank) {
    if (rank != own) layouts_[rank] = SharedSegment::open(offers[rank].layout);
    std::shared_ptr<SharedSegment>& staging = mapped_[offers[rank].staging.token];
    staging = rank == own ? first_staging_ : SharedSegment::open(offers[rank].staging);
    if (!layouts_[rank] || !staging) return false;
  }
  return true;
}

void NodeMemory::leave() noexcept {
  stagings_.reset();
  first_staging_.reset();
  mapped_.clear();
  buffers_.clear();
}

const SharedSegment::Address& NodeMemory::take_staging() {
  if (taken_) return taken_->address();
  const std::scoped_lock lock(stagings_->mutex);
  auto& [mutex, all, is_taken] = *stagings_;
  std::size_t index = 0;
  while (index < all.size() && is_taken[index]) ++index;
  const bool exists = index < all.size() || stagings_->grow();
  if (!exists || (!mapped_.contains(all[index]->address().token) && !all[index]->allocate()))
    fail(ErrorKind::limit, "no shared memory is left for a sum beside {} others", index);
  mapped_.try_emplace(all[index]->address().token, all[index]);
  is_taken[index] = true;
  taken_ = all[index];
  return taken_->address();
}

void NodeMemory::give_staging_back() noexcept {
  if (!taken_) return;
  const std::scoped_lock lock(stagings_->mutex);
  auto& [mutex, all, is_taken] = *stagings_;
  is_taken[static_cast<std::size_t>(std::ranges::find(all, taken_) - all.begin())] = false;
  taken_.reset();
}

Staging& NodeMemory::staging_at(const SharedSegment::Address& address) {
  std::shared_ptr<SharedSegment>& segment = mapped_[address.token];
  if (!segment) segment = SharedSegment::open(address);
  if (!segment)
    fail(ErrorKind::limit, "the memory of process {} cannot be mapped", address.process);
  return *reinterpret_cast<Staging*>(segment->bytes().data());
}

std::shared_ptr<SharedSegment> NodeMemory::make_buffer(std::size_t bytes) {
  if (buffers_.empty()) return nullptr;  // MPI has ended.
  // Under such a limit, the peers' buffers could take the room that the program needs later.
  if (rlimit limit{}; ::getrlimit(RLIMIT_AS, &limit) != 0 || limit.rlim_cur != RLIM_INFINITY)
    return nullptr;
  std::shared_ptr<SharedSegment> buffer = SharedSegment::create(bytes);
  if (!buffer || !buffer->allocate()) return nullptr;
  layout_of(own_).buffer = buffer->address();
  buffers_[own_] = buffer;
  layout_of(own_).has_buffer.store(true, std::memory_order_release);
  return buffer;
}

std::span<const std::shared_ptr<SharedSegment>> NodeMemory::buffers_for(const std::uint8_t* data) {
  const auto has_buffer = [&](unsigned rank) {
    return layout_of(rank).has_buffer.load(std::memory_order_acquire);
  };
  if (!maps_buffers_ || !has_buffer(own_)) return {};
  const std::span<const std::uint8_t> own = buffers_[own_]->bytes();
  if (std::less()(data, own.data()) || !std::less()(data, std::to_address(own.end()))) return {};
  for (unsigned rank = 0; rank < buffers_.size(); ++rank) {
    if (!has_buffer(rank)) return {};
    if (!buffers_[rank]) buffers_[rank] = SharedSegment::open(layout_of(rank).buffer);
    maps_buffers_ = buffers_[rank] != nullptr;
    if (!maps_buffers_) return {};
  }
  return buffers_;
}

}  // namespace gradwire::mpi
