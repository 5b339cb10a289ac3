#include "mpi/averager/step.h"

#include <algorithm>

#include "base/formatted.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kStepName = "training step";
/// The other flags are the findings.
constexpr std::uint32_t kNotesFlag = 1;

/// The steps of several averagers may overlap, each on its own thread. Unless MPI allows
/// concurrent calls, they take turns.
std::unique_lock<std::mutex> take_turn() {
  static std::mutex mutex;
  static const bool allows_concurrent_calls = thread_level() == MPI_THREAD_MULTIPLE;
  return allows_concurrent_calls ? std::unique_lock<std::mutex>() : std::unique_lock(mutex);
}

}  // namespace

Step::Step(const Layout& layout, Reducer& reducer, Channel& channel, std::span<std::uint8_t> buffer,
           std::vector<std::size_t> order, bool may_reorder)
    : layout_(&layout),
      reducer_(&reducer),
      channel_(&channel),
      buffer_(buffer),
      may_reorder_(may_reorder),
      is_ready_(layout.parameters().size()),
      is_used_here_(layout.parameters().size()),
      order_(std::move(order)) {
  for (const Bucket& bucket : layout.buckets()) missing_.push_back(bucket.parameters.size());
  for (const ParameterInfo& info : layout.parameters())
    is_used_anywhere_.push_back(info.is_trained);
  try {
    layout.check_buffer("gradients", buffer);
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
    is_used_here_[parameter] = is_used ? 1 : 0;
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
    const std::unique_lock turn = take_turn();
    return is_done_ ? Progress::done : move();
  } catch (const Error& error) {  // The communicator is broken.
    error_ = error;
  } catch (const std::exception& error) {
    // Even reporting a failure has failed, so the peers will time out.
    error_.emplace(ErrorKind::transport, formatted("{}: {}", kStepName, error.what()));
  }
  is_done_ = true;
  return Progress::done;
}

Step::Progress Step::move() {
  if (!operation_) {
    std::optional<Call> call = exchanged_ < order_.size() ? next_call() : share_notes();
    if (!call) return Progress::waits_for_gradients;
    call->name = kStepName;
    stats_.emplace_back();
    operation_ = channel_->start(std::move(*call));
  } else if (channel_->is_over(*operation_, stats_.back())) {
    end_call(*std::exchange(operation_, nullptr));
  } else if (!channel_->poll()) {
    return Progress::waits_for_peers;
  }
  return Progress::moved;
}

std::optional<Call> Step::next_call() {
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
  try {
    Call call = reducer_->begin(bucket, buffer_, is_used_here_);
    if (is_last) {
      call.flags = [this, bucket, has_notes] {
        return (reducer_->findings(bucket) << 1U) | (has_notes ? kNotesFlag : 0);
      };
    }
    return call;
  } catch (const Error& error) {
    return Call{.error = error};
  } catch (const std::bad_alloc& error) {
    return Call{.error = Error(ErrorKind::limit, error.what())};
  }
}

Call Step::share_notes() {
  notes_.assign(is_used_here_.begin(), is_used_here_.end());
  notes_.resize(notes_.size() + order_.size());
  for (std::size_t position = 0; position < completed_.size(); ++position)
    notes_[is_used_here_.size() + completed_[position]] = static_cast<float>(position);
  const Options options;
  const Arguments arguments{
      .sendbuf = MPI_IN_PLACE,
      .recvbuf = notes_.data(),
      .count = std::ssize(notes_),
      .op = MPI_SUM,
      .options = options,
  };
  return make_call(arguments, DType::f32);
}

void Step::end_call(const Operation& operation) {
  error_ = operation.error();
  if (error_) {
    is_done_ = true;
  } else if (exchanged_ == order_.size()) {
    take_notes();
    is_done_ = true;
  } else {
    reducer_->end(order_[exchanged_++], buffer_);
    findings_ = operation.flags() >> 1U;
    is_done_ = exchanged_ == order_.size() && (operation.flags() & kNotesFlag) == 0;
  }
}

void Step::take_notes() {
  const std::size_t parameters = is_used_anywhere_.size();
  for (std::size_t p = 0; p < parameters; ++p) is_used_anywhere_[p] = notes_[p] > 0;
  if (may_reorder_)
    std::ranges::stable_sort(order_, {}, [&](std::size_t b) { return notes_[parameters + b]; });
}

}  // namespace gradwire::mpi
