#include "mpi/control/channel.h"

#include <algorithm>

#include "base/fail.h"
#include "base/never_destroyed.h"
#include "mpi/control/transaction.h"
#include "mpi/transport/attachment.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {
namespace {

/// It outlasts static destructors, which may call MPI_Finalize.
struct Channels {
  std::atomic<double> timeout_seconds = 30 * 60;
  std::atomic<bool> is_finalizing = false;
  std::mutex mutex;
  std::vector<std::shared_ptr<Channel>> open;
  /// These are never destroyed, because MPI may still use their memory, or has ended.
  std::vector<std::shared_ptr<Channel>> kept;

  /// Returns null past the last one.
  std::shared_ptr<Channel> at(std::size_t index) {
    const std::scoped_lock lock(mutex);
    return index < open.size() ? open[index] : nullptr;
  }
  void remove(const Channel* channel, bool keeps) {
    const std::scoped_lock lock(mutex);
    const auto found = std::ranges::find(open, channel, &std::shared_ptr<Channel>::get);
    if (found == open.end()) return;
    if (keeps) kept.push_back(*found);
    open.erase(found);
  }
};

Channels& channels() {
  static NeverDestroyed<Channels> instance;
  return *instance;
}

}  // namespace

void set_timeout(std::chrono::duration<double> duration) {
  if (!(duration.count() > 0))
    fail(ErrorKind::invalid_argument, "set_timeout: must be positive, got {} s", duration.count());
  channels().timeout_seconds = duration.count();
}

std::chrono::duration<double> timeout() noexcept {
  return std::chrono::duration<double>(channels().timeout_seconds.load());
}

/// A rank with a core of its own spins, as MPI does: yielding would give any other process a whole
/// time slice. If ranks outnumber the cores, it yields at once. A private channel's rank sleeps
/// after a while, since a peer that it waits for may compute on its cores.
template <typename Condition>
void Channel::wait_until(const Condition& is_met) {
  constexpr unsigned kQuickRounds = 64;
  constexpr std::chrono::milliseconds kBusyTime(2);
  const auto poll_quickly = [this] {
    const auto turn = take_turn();
    const std::scoped_lock lock(mutex_);
    user_ = std::this_thread::get_id();
    if (state_) state_->context.is_awaited = true;
    return advance();
  };
  Clock::time_point idle_since;
  for (std::uint64_t idle_rounds = 0; !is_met();) {
    const bool yields = communicator_.is_oversubscribed();
    const bool has_moved = idle_rounds < kQuickRounds ? poll_quickly() : poll();
    idle_rounds = has_moved ? 0 : idle_rounds + 1;
    if (idle_rounds == kQuickRounds) idle_since = Clock::now();
    if (is_private_ && idle_rounds > kQuickRounds && Clock::now() - idle_since > kBusyTime) {
      std::this_thread::sleep_for(std::chrono::microseconds(20));
    } else if (idle_rounds > 0 && yields) {
      std::this_thread::yield();
    }
  }
}

// --- its life ----------------------------------------------------------------------------------

Channel::Channel(MPI_Comm comm, bool is_private)
    : is_private_(is_private), communicator_(comm), farewell_(std::make_unique<Farewell>()) {
  queue_.reserve(1);
}

std::shared_ptr<Channel> Channel::connect(MPI_Comm comm, bool is_private) {
  std::shared_ptr<Channel> channel;
  {
    const auto turn = take_turn();
    at_finalize(finalize);
    channel = std::make_shared<Channel>(comm, is_private);
    const std::scoped_lock lock(channels().mutex);
    channels().open.push_back(channel);
  }
  // It must not stay pending: Open MPI 4.1 mixes up the messages of MPI_Comm_idup with those of the
  // user's later nonblocking collectives on `comm`, which then give wrong results.
  channel->wait_until([&] { return !channel->is_connecting(); });
  channel->advance_others();  // Those that have taken their leave may be done by now.
  return {channel.get(), [channel](Channel* /*same*/) { channel->leave(); }};
}

std::shared_ptr<Channel> Channel::of(MPI_Comm comm) {
  check_usable(comm);
  if (std::shared_ptr<Channel> found = find(comm)) return found;
  std::shared_ptr<Channel> channel = connect(comm, /*is_private=*/false);
  attach(comm, channel);
  return channel;
}

std::shared_ptr<Channel> Channel::find(MPI_Comm comm) {
  return std::static_pointer_cast<Channel>(attachment_of(comm));
}

std::size_t Channel::count() {
  const std::scoped_lock lock(channels().mutex);
  return channels().open.size();
}

std::shared_ptr<Channel> Channel::open(MPI_Comm comm) {
  check_usable(comm);
  std::shared_ptr<Channel> channel = connect(comm, /*is_private=*/true);
  if (channel->broken_) throw Error(*channel->broken_);
  return channel;
}

bool Channel::is_connecting() {
  const std::scoped_lock lock(mutex_);
  return !broken_ && !state_;
}

void Channel::leave() noexcept {
  if (channels().is_finalizing) return;
  const auto turn = take_turn();
  const std::scoped_lock lock(mutex_);
  if (broken_ || !queue_.empty() || farewell_->is_over()) return;
  is_private_ = false;
  if (communicator_.shares_memory()) communicator_.memory().leave();
  state_->plans.clear();
  state_->context.scratch.reset();
  state_->context.exchanges.reset();
  queue_.push_back(farewell_.get());
  advance();
}

void Channel::finalize() noexcept {
  std::vector<std::shared_ptr<Channel>> all;
  {
    const std::scoped_lock lock(channels().mutex);
    all = channels().open;
    channels().kept.insert(channels().kept.end(), all.begin(), all.end());
  }
  for (const std::shared_ptr<Channel>& channel : all) channel->leave();
  for (const std::shared_ptr<Channel>& channel : all) {
    if (!channel->queue_.empty() && channel->queue_.front() == channel->farewell_.get())
      channel->wait(*channel->farewell_);
  }
  channels().is_finalizing = true;
}

// --- its tasks ---------------------------------------------------------------------------------

void Channel::start(Task& task) {
  const auto turn = take_turn();
  const std::scoped_lock lock(mutex_);
  if (broken_) {
    task.error_ = broken_;
    task.is_over_ = true;
    return;
  }
  user_ = std::this_thread::get_id();
  queue_.push_back(&task);
  advance();
}

void Channel::wait(const Task& task) {
  wait_until([&] { return task.is_over(); });
}

void Channel::run(Task& task) {
  start(task);
  wait(task);
  if (const std::optional<Error>& error = task.error()) throw Error(*error);
}

AllreduceStats Channel::stats_of(const Task& task) {
  const std::scoped_lock lock(mutex_);
  return task.stats();
}

bool Channel::poll() {
  const auto turn = take_turn();
  {
    const std::scoped_lock lock(mutex_);
    user_ = std::this_thread::get_id();
    if (advance()) return true;
    count_idle_time();
  }
  return advance_others();
}

/// The peer that this channel waits for may itself be waiting on another communicator.
bool Channel::advance_others() {
  const auto turn = take_turn();
  bool moved = false;
  for (std::size_t k = 0; const std::shared_ptr<Channel> other = channels().at(k); ++k) {
    if (other.get() == this) continue;
    const std::unique_lock lock(other->mutex_, std::try_to_lock);
    if (!lock || other->is_private_ || other->queue_.empty()) continue;
    if (other->queue_.front()->needs_own_thread() && other->user_ != std::this_thread::get_id())
      continue;
    moved |= other->advance();
  }
  return moved;
}

bool Channel::advance() {
  try {
    if (broken_ || !step()) return false;
  } catch (...) {
    break_all(current_error());
  }
  idle_ = {};
  return true;
}

bool Channel::step() {
  if (!state_) {
    const bool moved = communicator_.connect();
    if (communicator_.is_connected()) state_ = std::make_unique<ChannelState>(communicator_);
    return moved;
  }
  if (queue_.empty()) return false;
  Task& task = *queue_.front();
  const Task::Progress progress = task.progress(*state_);
  if (progress != Task::Progress::over) return progress == Task::Progress::some;
  queue_.erase(queue_.begin());
  state_->context.is_awaited = false;
  if (task.error_) task.forget();
  // Whoever advances a channel also holds it.
  if (&task == farewell_.get()) channels().remove(this, /*keeps=*/task.error_.has_value());
  task.is_over_.store(true, std::memory_order_release);
  return true;
}

void Channel::count_idle_time() {
  // A long gap between polls is the caller's own work, during which peers could not progress.
  const Clock::time_point now = Clock::now();
  idle_ += std::min<std::chrono::duration<double>>(now - last_poll_, timeout() / 100);
  last_poll_ = now;
  if (!queue_.empty() && !queue_.front()->has_time_limit()) idle_ = {};
  if (broken_ || (idle_ < timeout() && !roll_call_)) return;
  if (!queue_.empty() && !roll_call_) {
    roll_call_ = now;
    try {
      queue_.front()->call_roll();
    } catch (...) {
      break_all(current_error());
    }
    return;
  }
  // The ranks that answer may first have to connect to this one.
  const std::chrono::duration<double> time_to_answer(std::clamp(timeout().count() / 10, 0.5, 10.0));
  if (roll_call_ && now - *roll_call_ < time_to_answer) return;
  const std::string awaited =
      queue_.empty() ? "all ranks to make their first call" : queue_.front()->awaited();
  break_all({ErrorKind::transport,
             formatted("timed out after {} s waiting for {} (see gradwire::mpi::set_timeout)",
                       timeout().count(), awaited)});
}

void Channel::break_all(const Error& reason) {
  broken_.emplace(ErrorKind::transport,
                  formatted("{}: {}; the communicator is no longer usable",
                            queue_.empty() ? "allreduce" : queue_.front()->name(), reason.what()));
  try {
    if (state_) FailureReport::abandon(state_->context, ErrorKind::transport, reason.what());
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the peers will time out
  }
  channels().remove(this, /*keeps=*/true);
  for (Task* const task : std::exchange(queue_, {})) {
    task->error_ = broken_;
    task->forget();
    task->is_over_.store(true, std::memory_order_release);
  }
}

}  // namespace gradwire::mpi
