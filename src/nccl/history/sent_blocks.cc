#include "nccl/history/sent_blocks.h"

#include <thread>

#include "base/hash.h"
#include "nccl/content.h"
#include "nccl/history/block_copy.h"
#include "nccl/strong_coders.h"
#include "transport/handshake.h"

namespace gradwire::nccl::history {
namespace {

/// The index outlives the blocks, so that a job with longer pauses is recognized when it returns.
constexpr int kLifetimesOfIndex = 24;
/// The header of a strong delta takes about what it would save on a smaller one.
constexpr std::size_t kMinStrongDeltaBytes = 128;

/// Level 0 takes about as long as a delta, and leaves 2/3 of bf16 and at least 5/6 of most else.
bool is_delta_smaller(std::size_t delta_bytes, ByteSpan block) {
  return 3 * delta_bytes < 2 * block.size() ||
         (6 * delta_bytes < 5 * block.size() && guess_dtype(block) != DType::bf16);
}

/// Afterwards `copy` equals `block`.
Delta make_delta(ByteSpan block, std::uint8_t* copy, transport::CodingSample* strong) {
  thread_local Buffer out(kBlockBytes + delta::kBlockSlackBytes);
  thread_local Bytes before;
  const bool tries_strong = strong != nullptr && block.size() % 2 == 0;
  if (tries_strong) before.assign(copy, copy + block.size());
  const ByteSpan fast(out.data(), delta::encode_block(block, copy, out.data()));
  if (!tries_strong || fast.size() < kMinStrongDeltaBytes) return {.body = fast};
  const auto start = transport::Clock::now();
  const ByteSpan body = encode_strong_delta(before, block, fast.size());
  add_coding(*strong, fast.size(), std::min(fast.size(), body.size()), start);
  return body.size() < fast.size() ? Delta{.body = body, .is_strong = true} : Delta{.body = fast};
}

}  // namespace

SentBlocks::SentBlocks(SegmentPool& pool)
    : pool_(&pool),
      id_(load<std::uint64_t>(transport::random_secret().data())),
      seed_(load<std::uint64_t>(transport::random_secret().data())),
      idle_(pool.budget().settings().lifetime) {}

SentBlocks::~SentBlocks() {
  pool_->budget().reserve(-static_cast<std::int64_t>(planner_.reserved_bytes()));
  pool_->budget().add_demand(-demand_bytes_, false);
}

Choice SentBlocks::choose(ByteSpan block, std::uint64_t hash, PieceCursor& cursor,
                          transport::CodingSample* strong) {
  const Fingerprint print = fingerprint_of(block, hash);
  Lock lock(mutex_);
  const Plan plan = planner_.plan(print, cursor);
  if (plan.action == Plan::Action::send) return {.reason = plan.reason};
  has_stored_ = true;
  const Memory copy = plan.copy.segment == 0 ? nullptr : copies_.at(plan.copy.segment);
  lock.unlock();

  Choice choice{
      .reason = plan.reason,
      .slot = plan.slot,
      .needed_messages = on_connection(plan.needed_messages),
  };
  // The receiver verifies the first hash, so it could not notice a collision of that one.
  const std::uint64_t second_hash = hash64(block, seed_);
  if (plan.action == Plan::Action::refer) {
    choice.form = Choice::Form::reference;
    return second_hash == plan.second_hash ? choice : Choice{};
  }
  if (plan.action == Plan::Action::send_delta) {
    choice.delta = make_delta(block, address_of(copy, plan.copy), strong);
    choice.reason = Reason::changed_too_much;
    if (is_delta_smaller(choice.delta.body.size(), block)) choice.form = Choice::Form::delta;
  } else if (copy) {
    copy_block(block, address_of(copy, plan.copy));
  }
  if (copy) pool_->record_write(copy);
  lock.lock();
  planner_.finish(plan, second_hash, choice.form == Choice::Form::delta);
  return choice;
}

bool SentBlocks::knows(const Fingerprint& print) {
  const Lock lock(mutex_);
  return planner_.knows(print);
}

std::size_t SentBlocks::unused_bytes() {
  const Lock lock(mutex_);
  const std::size_t bytes = planner_.segments() == 0 ? planner_.index_bytes() : 0;
  return bytes - std::min(bytes, planner_.reserved_bytes());
}

// --- the connection ------------------------------------------------------------------------------

void SentBlocks::start_storing() {
  const Lock lock(mutex_);
  is_connected_ = true;
  planner_.set_has_receiver(true);
}

bool SentBlocks::stop_if_unused() {
  const Lock lock(mutex_);
  if (!has_stored_) planner_.set_has_receiver(false);
  return !has_stored_;
}

void SentBlocks::disconnect() {
  const Lock lock(mutex_);
  is_connected_ = false;
  base_ = planner_.messages();
  // The answers may have been lost. The receiver repeats them once a piece uses the history again.
  planner_.assume_all_kept();
  outbox_.clear();
  forecast_ = {};
}

void SentBlocks::on_notice(const Notice& notice) {
  using enum Notice::Kind;
  const Lock lock(mutex_);
  if (notice.kind == keep) planner_.on_kept(notice.number);
  if (notice.kind == drop || notice.kind == lost)
    planner_.on_dropped(notice.number, notice.kind == drop);
}

void SentBlocks::send_notices(ControlSocket& control) {
  const Lock lock(mutex_);
  for (const Notice& notice : std::exchange(outbox_, {})) control.send(notice);
  const Footprint demand = planner_.demand();
  const Notice forecast{
      .kind = Notice::Kind::forecast,
      .number = static_cast<std::uint32_t>(idle_.lifetime() / std::chrono::seconds(1)),
      .value = demand.receiver,
  };
  if (has_stored_ && (forecast.number != forecast_.number || forecast.value != forecast_.value))
    control.send(forecast_ = forecast);
  const std::int64_t change = static_cast<std::int64_t>(demand.sender) - demand_bytes_;
  if (change == 0 && !was_refused_) return;
  demand_bytes_ += change;
  pool_->budget().add_demand(change, std::exchange(was_refused_, false));
}

// --- memory --------------------------------------------------------------------------------------

bool SentBlocks::reserve(std::int64_t bytes) {
  const bool fits = pool_->budget().reserve(bytes);
  was_refused_ |= !fits;
  return fits;
}

bool SentBlocks::allocate_copies(std::uint32_t segment) {
  const Memory memory = pool_->allocate();
  if (memory) copies_[segment] = memory;
  was_refused_ |= !memory;
  return memory != nullptr;
}

void SentBlocks::release(std::uint32_t segment, std::uint64_t messages) {
  outbox_.push_back(
      {.kind = Notice::Kind::release, .number = segment, .value = on_connection(messages)});
}

void SentBlocks::give_back(std::uint32_t segment) {
  planner_.drop_copies(segment);
  statistics().given_back += kSegmentBytes;
}

bool SentBlocks::check(const Pressure& pressure) {
  BlockIndex forgotten;  // It is freed after the lock is released.
  Lock lock(mutex_);
  const auto let_pieces_pass = [&] {
    lock.unlock();
    std::this_thread::yield();
    lock.lock();
  };
  for (const std::uint32_t segment : find_reclaimed(copies_, search_position_)) give_back(segment);
  for (std::size_t left = excess_of(copies_.size(), pressure); left > 0 && !copies_.empty();
       --left) {
    give_back(copies_.rbegin()->first);
    let_pieces_pass();
  }
  const bool has_expired = idle_.has_expired({
      .elapsed = pressure.elapsed,
      .traffic_bytes = planner_.traffic_bytes(),
      .stored_bytes = planner_.stored_bytes(),
  });
  const bool yields = !is_connected_ && pressure.is_memory_wanted &&
                      idle_.idle_time() > idle_.lifetime() / kYieldDivisor;
  // Blocks without a copy take only their entries here, so they stay unless everything has to go.
  if (has_expired || yields || pressure.excess_share == 1) {
    for (std::size_t left = planner_.segments(); left > 0; --left) {
      planner_.release_one();
      if (left % 16 == 0) let_pieces_pass();
    }
    if (!is_connected_ && demand_bytes_ > 0)
      pool_->budget().add_demand(-std::exchange(demand_bytes_, 0), false);
  }
  if (pressure.excess_share == 1) forgotten = planner_.take_index();
  return pressure.excess_share < 1 && idle_.idle_time() <= kLifetimesOfIndex * idle_.lifetime();
}

}  // namespace gradwire::nccl::history
