#include "nccl/history/sent_blocks.h"

#include <thread>

#include "base/hash.h"
#include "nccl/coding/content.h"
#include "nccl/coding/strong_coders.h"
#include "nccl/history/block_copy.h"
#include "transport/setup/handshake.h"

namespace gradwire::nccl::history {
namespace {

/// The index outlives the blocks, so that a job with longer pauses is recognized when it returns.
constexpr int kLifetimesOfIndex = 24;
/// The header of a strong delta takes about what it would save on a smaller one.
constexpr std::size_t kMinStrongDeltaBytes = 128;
/// This exceeds the pieces that a connection can have under way.
constexpr std::size_t kMaxSentReleases = 1024;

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
  auto start = transport::Clock::now();
  Delta result;
  const std::size_t fast_bytes = delta::encode_block(block, copy, out.data());
  result.body = {out.data(), fast_bytes};
  add_coding(result.fast_coding, block.size(), std::min(block.size(), fast_bytes), start);
  if (!tries_strong || fast_bytes < kMinStrongDeltaBytes) return result;
  start = transport::Clock::now();
  const ByteSpan body = encode_strong_delta(before, block, fast_bytes);
  add_coding(*strong, fast_bytes, std::min(fast_bytes, body.size()), start);
  result.is_strong = body.size() < fast_bytes;
  if (result.is_strong) result.body = body;
  return result;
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
  Plan plan;
  Memory copy;
  {
    const Lock lock(mutex_);
    if (is_retired_) {
      cursor.refusal = Reason::warming_up;
      cursor.may_store = false;
    }
    plan = planner_.plan(print, cursor);
    if (plan.action == Plan::Action::send) return {.reason = plan.reason};
    has_stored_ = true;
    if (plan.copy.segment != 0) copy = copies_.at(plan.copy.segment);
  }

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
  const Lock lock(mutex_);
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

Trailer SentBlocks::take_trailer(const PieceCursor& cursor) {
  const Lock lock(mutex_);
  publish_demand();
  // A history that has stored nothing may still be replaced, so it must not name itself.
  if (!has_stored_) return {};
  const auto note = [&](Note kind, std::uint32_t number) {
    return Trailer{.history = id_, .note = kind, .number = number};
  };
  const auto segments = static_cast<std::uint32_t>(planner_.demand().receiver / kSegmentBytes);
  const auto seconds = static_cast<std::uint32_t>(idle_.lifetime() / std::chrono::seconds(1));
  const auto due = std::ranges::find_if(
      releases_, [&](const auto& release) { return release.second <= cursor.message + 1; });
  if (due != releases_.end()) {
    if (sent_releases_.size() == kMaxSentReleases) sent_releases_.pop_front();
    return note(Note::release, sent_releases_.emplace_back(releases_.extract(due).key()));
  }
  if (std::exchange(noted_segments_, segments) != segments) return note(Note::demand, segments);
  if (std::exchange(noted_seconds_, seconds) != seconds) return note(Note::lifetime, seconds);
  return note(Note::none, 0);
}

void SentBlocks::on_loss(const transport::LostSegment& loss) {
  const Lock lock(mutex_);
  planner_.on_dropped(loss.segment, loss.is_memory_short);
}

bool SentBlocks::retire_if_unused() {
  const Lock lock(mutex_);
  return is_retired_ = !has_stored_;
}

void SentBlocks::disconnect() {
  const Lock lock(mutex_);
  base_ = planner_.messages();
  for (const std::uint32_t segment : std::exchange(sent_releases_, {})) releases_[segment] = 0;
  noted_segments_ = noted_seconds_ = 0;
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
  releases_[segment] = messages;
}

void SentBlocks::publish_demand() {
  const std::int64_t change = static_cast<std::int64_t>(planner_.demand().sender) - demand_bytes_;
  if (change == 0 && !was_refused_) return;
  demand_bytes_ += change;
  pool_->budget().add_demand(change, std::exchange(was_refused_, false));
}

void SentBlocks::let_pieces_pass() {
  const Unlocked unlocked(mutex_);
  std::this_thread::yield();
}

void SentBlocks::give_back(std::uint32_t segment) {
  planner_.drop_copies(segment);
  statistics().given_back += kSegmentBytes;
}

bool SentBlocks::check(const Pressure& pressure, bool is_connected) {
  BlockIndex forgotten;  // It is freed after the lock is released.
  const Lock lock(mutex_);
  for (const std::uint32_t segment : pool_->find_reclaimed(copies_, search_position_))
    give_back(segment);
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
  const bool yields = !is_connected && pressure.is_memory_wanted &&
                      idle_.idle_time() > idle_.lifetime() / kYieldDivisor;
  // Blocks without a copy take only their entries here, so they stay unless everything has to go.
  if (has_expired || yields || pressure.excess_share == 1) {
    for (std::size_t left = planner_.segments(); left > 0; --left) {
      planner_.release_one();
      if (left % 16 == 0) let_pieces_pass();
    }
    if (!is_connected && demand_bytes_ > 0)
      pool_->budget().add_demand(-std::exchange(demand_bytes_, 0), false);
  }
  if (pressure.excess_share == 1) forgotten = planner_.take_index();
  return pressure.excess_share < 1 && idle_.idle_time() <= kLifetimesOfIndex * idle_.lifetime();
}

}  // namespace gradwire::nccl::history
