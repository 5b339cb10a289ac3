#include "mpi/averager/step.h"

#include <algorithm>

#include "base/fail.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kStepName = "training step";
/// A parcel reaches 73 ranks in two trips, which a bucket takes anyway.
constexpr unsigned kChecksFanOut = 8;
constexpr std::uint64_t kMostSamples = std::uint64_t{1} << 53U;

}  // namespace

Step::Step(const Layout& layout, Reducer& reducer, Team& team, Replicas& replicas,
           std::span<std::uint8_t> buffer, Plan plan)
    : layout_(&layout),
      reducer_(&reducer),
      team_(&team),
      replicas_(&replicas),
      buffer_(buffer),
      may_reorder_(plan.may_reorder),
      samples_(plan.samples),
      has_census_(samples_ || team.has_followers()),
      has_samples_(samples_ != 0U && !team.has_joined()),
      is_ready_(layout.parameters().size()),
      is_used_here_(layout.parameters().size()),
      order_(std::move(plan.order)),
      phase_(has_census_ ? Phase::census : Phase::bucket),
      weighting_{.factor = has_samples_ ? 1.0 : 0.0} {
  // So the common calls need no memory that could be lacking.
  completed_.reserve(order_.size());
  stats_.reserve((2 * order_.size()) + 2);
  for (const Bucket& bucket : layout.buckets()) missing_.push_back(bucket.parameters.size());
  for (const ParameterInfo& info : layout.parameters())
    is_used_anywhere_.push_back(info.is_trained);
  try {
    layout.check_buffer("gradients", buffer);
    if (samples_ > kMostSamples) {
      gradwire::fail(ErrorKind::invalid_argument, "samples: {} given, at most {} allowed",
                     samples_.value_or(0), kMostSamples);
    }
  } catch (const Error& error) {
    fail(error);
  }
}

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

void Step::close() {
  const std::scoped_lock lock(mutex_);
  is_closed_ = true;
  if (failure_) return;
  for (const std::size_t bucket : order_) {
    for (const std::size_t parameter : layout_->buckets()[bucket].parameters) {
      if (is_ready_[parameter]) continue;
      std::ranges::fill(layout_->part_of(buffer_, parameter), 0);
      count_down(parameter);
    }
  }
}

Step::Progress Step::advance() noexcept {
  try {
    return phase_ == Phase::done ? Progress::done : move();
  } catch (const Error& error) {  // The communicator is broken.
    error_ = error;
  } catch (const std::exception& error) {
    // Even reporting a failure has failed, so the peers will time out.
    error_.emplace(ErrorKind::transport, formatted("{}: {}", kStepName, error.what()));
  }
  phase_ = Phase::done;
  return Progress::done;
}

Step::Progress Step::move() {
  if (!operation_) {
    std::optional<Call> call = next_call();
    if (!call) return Progress::waits_for_gradients;
    call->name = kStepName;
    stats_.emplace_back();
    operation_ = team_->start(std::move(*call), std::min(samples_.value_or(1), kMostSamples));
  } else if (team_->is_over(*operation_, stats_.back())) {
    end_call(*std::exchange(operation_, nullptr));
  } else if (!team_->poll()) {
    return Progress::waits_for_peers;
  }
  return Progress::moved;
}

std::optional<Call> Step::next_call() {
  try {
    if (phase_ == Phase::census) return take_census();
    if (phase_ == Phase::bucket) return exchange_bucket();
    if (phase_ == Phase::repair)
      return reducer_->begin_repair(order_[exchanged_], buffer_, weighting_);
    return phase_ == Phase::difference ? tell_difference() : share_notes();
  } catch (const std::exception&) {
    const Error error = current_error();
    return Call{.error = error};
  }
}

Call Step::take_census() {
  const std::scoped_lock lock(mutex_);
  return {.settings = samples_ ? "a number of samples" : "no number of samples", .error = failure_};
}

std::optional<Call> Step::exchange_bucket() {
  const std::size_t bucket = order_[exchanged_];
  const bool is_last = exchanged_ + 1 == order_.size();
  bool has_notes = false;
  {
    const std::scoped_lock lock(mutex_);
    if (failure_) return Call{.error = failure_};
    if (missing_[bucket] > 0 || (is_last && !is_closed_)) return std::nullopt;
    if (is_last) {
      has_notes = !std::ranges::equal(is_used_here_, is_used_anywhere_, {}, [](auto used) {
        return used != 0;
      }) || (may_reorder_ && completed_ != order_);
    }
  }
  Call call = reducer_->begin(bucket, buffer_, is_used_here_, weighting_);
  if (is_last) attach_checks(call, bucket, has_notes);
  return call;
}

void Step::attach_checks(Call& call, std::size_t bucket, bool has_notes) {
  call.parcel = std::make_shared<Parcel>(Parcel{
      .root = {},
      .fan_out = kChecksFanOut,
      .pack = [this] { return replicas_->pack(team_->rank()); },
      .bytes = {},
  });
  call.flags = [this, bucket, has_notes, parcel = call.parcel] {
    difference_ = replicas_->unpack(parcel->bytes);
    if (team_->has_joined()) difference_.reset();
    return (reducer_->findings(bucket) << kFindingsShift) | (has_notes ? kNotesFlag : 0) |
           (difference_ ? kDifferenceFlag : 0);
  };
}

Call Step::tell_difference() const {
  if (!difference_) return {.settings = "an equal replica"};
  return {.error = Error(ErrorKind::transport, *difference_)};
}

Call Step::share_notes() {
  notes_.assign(is_used_here_.begin(), is_used_here_.end());
  notes_.resize(notes_.size() + order_.size());
  for (std::size_t position = 0; position < completed_.size(); ++position)
    notes_[is_used_here_.size() + completed_[position]] = static_cast<float>(position);
  return make_sum(notes_.data(), notes_.size(), DType::f32);
}

void Step::end_call(const Operation& operation) {
  error_ = operation.error();
  if (error_) {
    phase_ = Phase::done;
  } else if (phase_ == Phase::census) {
    weighting_ = Weighting::of(operation.attendance(), team_->rank());
    phase_ = Phase::bucket;
  } else if (phase_ == Phase::bucket) {
    flags_ = operation.flags();
    if (!has_census_ && exchanged_ == 0 && operation.attendance().has_joined_ranks())
      late_census_ = operation.attendance();
    phase_ = Phase::repair;
    if (!reducer_->needs_repair(order_[exchanged_], buffer_)) end_bucket();
  } else if (phase_ == Phase::repair) {
    reducer_->end_repair(order_[exchanged_], buffer_);
    end_bucket();
  } else {
    if (phase_ == Phase::notes) take_notes();
    phase_ = Phase::done;
  }
}

void Step::end_bucket() {
  double factor = 1;
  if (const std::optional<Attendance> census = std::exchange(late_census_, std::nullopt)) {
    // All ranks that have not joined weigh the same, so their factor can follow the mean.
    factor = Weighting::of(*census, census->leader().value_or(0)).factor;
    weighting_ = Weighting::of(*census, team_->rank());
  }
  reducer_->end(order_[exchanged_++], buffer_, factor);
  if (exchanged_ < order_.size()) {
    phase_ = Phase::bucket;
  } else if ((flags_ & kDifferenceFlag) != 0) {
    phase_ = Phase::difference;
  } else {
    phase_ = (flags_ & kNotesFlag) != 0 ? Phase::notes : Phase::done;
  }
}

void Step::take_notes() {
  const std::size_t parameters = is_used_anywhere_.size();
  for (std::size_t p = 0; p < parameters; ++p) is_used_anywhere_[p] = notes_[p] > 0;
  if (may_reorder_)
    std::ranges::stable_sort(order_, {}, [&](std::size_t b) { return notes_[parameters + b]; });
}

}  // namespace gradwire::mpi
