#include "mpi/averager/step.h"

#include <algorithm>

#include "base/fail.h"
#include "base/hash.h"
#include "mpi/collectives/broadcast.h"
#include "mpi/control/lossy_call.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {
namespace {

/// The leader's checks reach 73 ranks in two trips, which a bucket takes anyway.
constexpr unsigned kChecksFanOut = 8;
constexpr std::size_t kChecksId = SIZE_MAX;
// These bits of the closing vote's first word lie above a lossy method's findings.
constexpr std::uint64_t kStraysBit = std::uint64_t{1} << 63U;
constexpr std::uint64_t kSamplesBit = std::uint64_t{1} << 62U;
constexpr std::uint64_t kNoSamplesBit = std::uint64_t{1} << 61U;
constexpr std::uint64_t kMostSamples = std::uint64_t{1} << 53U;
/// No further bucket starts while the running ones have copies of this size.
constexpr std::size_t kMostCopiedBytes = std::size_t{32} << 20U;

}  // namespace

Step::Step(const training::host::Layout& layout, Reducer& reducer, Membership& ranks,
           training::host::Replicas& replicas, std::span<std::uint8_t> buffer, Plan plan)
    : layout_(&layout),
      reducer_(&reducer),
      ranks_(&ranks),
      replicas_(&replicas),
      buffer_(buffer),
      plan_(std::move(plan)),
      counts_samples_(plan_.samples || ranks.has_followers()),
      has_samples_(plan_.samples != 0U && !ranks.has_joined()),
      is_ready_(layout.parameters().size()),
      is_used_here_(layout.parameters().size()) {
  completed_.reserve(plan_.order.size());  // So `mark_ready` needs no memory that could be lacking.
  for (const training::host::Bucket& bucket : layout.buckets())
    missing_.push_back(bucket.parameters.size());
  try {
    layout.check_buffer("gradients", buffer);
    if (plan_.samples > kMostSamples) {
      gradwire::fail(ErrorKind::invalid_argument, "samples: {} given, at most {} allowed",
                     plan_.samples.value_or(0), kMostSamples);
    }
  } catch (const Error& error) {
    fail(error);
  }
}

void Step::start() { ranks_->start(*this, std::min(plan_.samples.value_or(1), kMostSamples)); }

// --- the backward pass -------------------------------------------------------------------------

bool Step::mark_ready(std::size_t parameter, bool is_used) {
  try {
    layout_->check_trained(parameter);
    const std::scoped_lock lock(mutex_);
    if (is_ready_[parameter]) {
      throw Error(ErrorKind::invalid_argument,
                  formatted("'{}' was ready twice", layout_->parameters()[parameter].name));
    }
    is_used_here_[parameter] = is_used && has_samples_ ? 1 : 0;
    count_down(parameter);
    return missing_[layout_->bucket_of(parameter)] == 0;
  } catch (const Error& error) {
    fail(error);
    return false;
  }
}

void Step::count_down(std::size_t parameter) {
  is_ready_[parameter] = true;
  const std::size_t bucket = layout_->bucket_of(parameter);
  if (--missing_[bucket] == 0) completed_.push_back(bucket);
}

void Step::fail(const Error& reason) {
  const std::scoped_lock lock(mutex_);
  if (!failure_) failure_ = reason;
}

void Step::end_pass() {
  const std::scoped_lock lock(mutex_);
  has_pass_ended_ = true;
  if (failure_) return;
  for (const std::size_t bucket : plan_.order) {
    for (const std::size_t parameter : layout_->buckets()[bucket].parameters) {
      if (is_ready_[parameter]) continue;
      std::ranges::fill(layout_->part_of(buffer_, parameter), 0);
      count_down(parameter);
    }
  }
}

Step::Status Step::advance() noexcept {
  waits_for_gradients_ = false;
  if (is_over()) return Status::done;
  if (ranks_->channel().poll()) return Status::moved;
  return waits_for_gradients_ && !has_ended() ? Status::waits_for_gradients
                                              : Status::waits_for_peers;
}

// --- the transaction ---------------------------------------------------------------------------

Transaction::Proposal Step::propose() {
  if (const std::scoped_lock lock(mutex_); failure_) throw Error(*failure_);
  const Coding coding = reducer_->coding();
  codes_ = coding == Coding::always ||
           choose(0, layout_->bytes(), false, coding == Coding::if_it_pays) == Way::coded;
  const LossyBucket* const lossy = reducer_->any_lossy_bucket();
  const auto [method, decisions] = lossy != nullptr
                                       ? LossyCall::hash(*lossy, {})
                                       : std::pair<std::uint64_t, std::optional<std::uint64_t>>();
  counters().algorithm = reducer_->algorithm(codes_);
  const std::array facts{method, static_cast<std::uint64_t>(counters().algorithm)};
  return {
      .signature = hash64(bytes_of(facts), hash64(bytes_of(name()))),
      .decisions = decisions,
      .closing_words = order_word() + (plan_.may_reorder ? plan_.order.size() : 0),
  };
}

std::string Step::describe() const {
  const LossyBucket* const lossy = reducer_->any_lossy_bucket();
  return lossy != nullptr ? LossyCall::describe(*lossy, {}) : "";
}

Ending Step::ending_of(const Error& error) const {
  const LossyBucket* const lossy = reducer_->any_lossy_bucket();
  return lossy != nullptr ? LossyCall::blame(*lossy, error) : Transaction::ending_of(error);
}

/// Rank 0 need not wait for the vote to know that it leads.
bool Step::is_leader() const {
  if (ranks_->rank() == 0) return !ranks_->has_joined();
  return state().attendance.leader() == ranks_->rank();
}

/// The vote may show that a rank has joined. Only the first bucket runs ahead of that, which saves
/// a trip, and is weighted afterwards.
bool Step::may_start(std::size_t bucket) const {
  if (!context().is_confirmed && (counts_samples_ || started_ > 0)) return false;
  if (finished_ == started_) return true;
  return !plan_.is_serial &&
         (copied_bytes_ < kMostCopiedBytes || reducer_->copied_bytes(bucket) == 0);
}

bool Step::supply() {
  std::unique_lock lock(mutex_);
  const std::optional<Error> failure = failure_;
  const bool is_ready = started_ < plan_.order.size() && missing_[plan_.order[started_]] == 0;
  const bool has_pass_ended = has_pass_ended_;
  lock.unlock();
  waits_for_gradients_ =
      !is_ready && !has_pass_ended && finished_ == started_ && (is_opened() || !counts_samples_);
  try {
    if (failure) throw Error(*failure);
    if (has_pass_ended && !has_checks_ && (context().is_confirmed || ranks_->rank() == 0)) {
      checks_ = is_leader() ? replicas_->pack(ranks_->rank()) : Bytes();
      run(std::make_unique<Broadcast>(context(), checks_, is_leader(), kChecksFanOut), kChecksId);
      has_checks_ = true;
    }
    if (is_ready && may_start(plan_.order[started_])) {
      const std::size_t bucket = plan_.order[started_];
      const training::host::Weighting weighting =
          counts_samples_ || started_ > 0
              ? weighting_of(state().attendance, ranks_->rank())
              : training::host::Weighting{.factor = has_samples_ ? 1.0 : 0.0};
      run(reducer_->start(context(), bucket, buffer_, is_used_here_, weighting, codes_), bucket);
      copied_bytes_ += reducer_->copied_bytes(bucket);
      ++started_;
    }
  } catch (const std::exception&) {
    refuse(current_error());
  }
  return has_checks_ && started_ == plan_.order.size();
}

void Step::finish(std::size_t id) {
  if (id == kChecksId) return;
  // All ranks that have not joined weigh the same, so their factor can follow the mean.
  const Attendance& attendance = state().attendance;
  const bool ran_ahead = !counts_samples_ && id == plan_.order.front();
  reducer_->end(id, buffer_,
                ran_ahead ? weighting_of(attendance, attendance.leader().value_or(0)).factor : 1);
  copied_bytes_ -= reducer_->copied_bytes(id);
  ++finished_;
}

void Step::conclude(std::span<std::uint64_t> words) {
  const std::optional<std::string> difference = replicas_->unpack(checks_);
  if (difference && !ranks_->has_joined()) throw Error(ErrorKind::transport, *difference);
  if (training::host::LossyMeans* const lossy = reducer_->lossy())
    words[0] = std::uint64_t{lossy->findings()} << 1U;
  if (replicas_->has_own_strays() && !ranks_->has_joined()) words[0] |= kStraysBit;
  words[0] |= plan_.samples ? kSamplesBit : kNoSamplesBit;
  for (std::size_t p = 0; p < is_used_here_.size(); ++p)
    words[1 + p / 64] |= std::uint64_t{is_used_here_[p]} << (p % 64);
  if (plan_.may_reorder && is_leader()) std::ranges::copy(completed_, &words[order_word()]);
}

void Step::compare_samples() {
  constexpr std::uint64_t kBoth = kSamplesBit | kNoSamplesBit;
  if (error() || (state().closing[0] & kBoth) != kBoth) return;
  set_error(Error(ErrorKind::transport, "training step: only some ranks give a number of samples"));
}

bool Step::has_strays() const { return (state().closing[0] & kStraysBit) != 0; }

std::vector<bool> Step::is_used() const {
  std::vector<bool> is_used(is_used_here_.size());
  for (std::size_t p = 0; p < is_used.size(); ++p)
    is_used[p] = ((state().closing[1 + p / 64] >> (p % 64)) & 1U) != 0;
  return is_used;
}

std::vector<std::size_t> Step::next_order() const {
  if (!plan_.may_reorder) return plan_.order;
  const std::span order = std::span(state().closing).subspan(order_word());
  return {order.begin(), order.end()};
}

}  // namespace gradwire::mpi
