#include "mpi/channel.h"

#include <algorithm>
#include <atomic>

#include "base/fail.h"

namespace gradwire::mpi {
namespace {

/// True from the begin of MPI_Finalize on, which frees communicators by itself.
bool is_finalizing = false;

std::atomic<double> timeout_seconds = 30 * 60;

/// A vote does not tell which rank is missing, so a rank that has timed out asks all others. They
/// may first have to connect to it.
std::chrono::duration<double> time_to_answer() {
  return std::chrono::duration<double>(std::clamp(timeout_seconds / 10, 0.5, 10.0));
}

struct Channels {
  std::mutex mutex;
  std::vector<std::weak_ptr<Channel>> all;
  std::vector<std::shared_ptr<Channel>> broken;  ///< MPI may write to their buffers at any time
};

/// Never destroyed: MPI_Finalize may be called from a static destructor.
Channels& channels() {
  static auto* const instance = new Channels;
  return *instance;
}

int on_finalize(MPI_Comm /*comm*/, int /*key*/, void* /*value*/, void* /*extra*/) {
  is_finalizing = true;
  return MPI_SUCCESS;
}

/// MPI calls it when the user's communicator is freed, on all its ranks.
int delete_channel(MPI_Comm /*comm*/, int /*key*/, void* value, void* /*extra*/) {
  delete static_cast<std::shared_ptr<Channel>*>(value);
  return MPI_SUCCESS;
}

int make_key(MPI_Comm_delete_attr_function* on_delete) {
  int key = MPI_KEYVAL_INVALID;
  check(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, on_delete, &key, nullptr),
        "MPI_Comm_create_keyval");
  return key;
}

/// The attribute that holds channels. MPI deletes attributes of MPI_COMM_SELF before anything else
/// in MPI_Finalize, which is how a library hears of it.
int channel_key() {
  static std::mutex mutex;
  static int key = MPI_KEYVAL_INVALID;
  const std::lock_guard lock(mutex);
  if (key == MPI_KEYVAL_INVALID) {
    check(MPI_Comm_set_attr(MPI_COMM_SELF, make_key(on_finalize), nullptr), "MPI_Comm_set_attr");
    key = make_key(delete_channel);
  }
  return key;
}

// What cannot be told to peers is an error of this rank alone.

void check_running() {
  int initialized = 0, finalized = 0;
  MPI_Initialized(&initialized);
  MPI_Finalized(&finalized);
  if (!initialized || finalized)
    fail(ErrorKind::invalid_argument, "allreduce: called {}",
         finalized ? "after MPI_Finalize" : "before MPI_Init");
}

void check_communicator(MPI_Comm comm) {
  int is_inter = 0;
  if (comm == MPI_COMM_NULL) fail(ErrorKind::invalid_argument, "comm: MPI_COMM_NULL given");
  check(MPI_Comm_test_inter(comm, &is_inter), "MPI_Comm_test_inter");
  if (is_inter) fail(ErrorKind::invalid_argument, "comm: an intercommunicator given");
}

}  // namespace

void set_timeout(std::chrono::duration<double> duration) {
  if (!(duration.count() > 0))
    fail(ErrorKind::invalid_argument, "set_timeout: must be positive, got {} s", duration.count());
  timeout_seconds = duration.count();
}

std::chrono::duration<double> timeout() noexcept {
  return std::chrono::duration<double>(timeout_seconds.load());
}

Channel::Channel(MPI_Comm comm) {
  int rank = 0, world = 0;
  check(MPI_Comm_rank(comm, &rank), "MPI_Comm_rank");
  check(MPI_Comm_size(comm, &world), "MPI_Comm_size");
  check(MPI_Comm_idup(comm, &group_.comm, &duplication_), "MPI_Comm_idup");
  group_.rank = static_cast<unsigned>(rank);
  group_.world = static_cast<unsigned>(world);
}

Channel::~Channel() {
  if (is_finalizing) return;
  const auto turn = take_turn();
  MPI_Comm_free(&group_.comm);
}

std::shared_ptr<Channel> Channel::of(MPI_Comm comm) {
  check_running();
  check_communicator(comm);
  const int key = channel_key();
  void* value = nullptr;
  int found = 0;
  check(MPI_Comm_get_attr(comm, key, static_cast<void*>(&value), &found), "MPI_Comm_get_attr");
  if (found) return *static_cast<std::shared_ptr<Channel>*>(value);
  auto owned = std::make_unique<std::shared_ptr<Channel>>(std::make_shared<Channel>(comm));
  check(MPI_Comm_set_attr(comm, key, owned.get()), "MPI_Comm_set_attr");
  const std::shared_ptr<Channel> channel = *owned.release();
  {
    const std::lock_guard lock(channels().mutex);
    std::erase_if(channels().all, [](const auto& other) { return other.expired(); });
    channels().all.push_back(channel);
  }
  // It must not stay pending: Open MPI 4.1 mixes up the messages of MPI_Comm_idup with those of the
  // user's later nonblocking collectives on `comm`, which then give wrong results.
  channel->wait([&] { return !channel->is_connecting(); });
  return channel;
}

std::shared_ptr<Channel> Channel::duplicate(MPI_Comm comm) {
  check_running();
  std::shared_ptr<Channel> channel;
  {
    const auto turn = take_turn();
    check_communicator(comm);
    channel_key();  // so that the destructor knows of MPI_Finalize
    channel = std::make_shared<Channel>(comm);
  }
  channel->wait([&] { return !channel->is_connecting(); });
  if (channel->broken_) throw Error(*channel->broken_);
  return channel;
}

bool Channel::is_connecting() {
  const std::lock_guard lock(mutex_);
  return !broken_ && duplication_ != MPI_REQUEST_NULL;
}

std::shared_ptr<Operation> Channel::start(Call call) {
  const auto turn = take_turn();
  const std::lock_guard lock(mutex_);
  if (broken_) throw Error(*broken_);
  user_ = std::this_thread::get_id();
  auto operation = queue_.emplace_back(std::make_shared<Operation>(group_, std::move(call)));
  advance();
  return operation;
}

void Channel::await_briefing(const Operation& operation) {
  wait([&] {
    const std::lock_guard lock(mutex_);
    return operation.briefing() || operation.is_over();
  });
}

void Channel::resolve(Operation& operation, Call call) {
  const std::lock_guard lock(mutex_);
  operation.resolve(std::move(call));
}

ExchangeStats Channel::run(Call call) {
  const std::shared_ptr<Operation> operation = start(std::move(call));
  ExchangeStats stats;
  wait([&] { return is_over(*operation, stats); });
  if (operation->error()) throw Error(*operation->error());
  return stats;
}

std::vector<NodeIdentity> Channel::meet(Call call) {
  run(std::move(call));
  const std::lock_guard lock(mutex_);
  return plans_.identities();
}

bool Channel::is_over(const Operation& operation, ExchangeStats& stats) {
  const std::lock_guard lock(mutex_);
  stats = operation.stats();
  return operation.is_over();
}

void Channel::wait(const std::function<bool()>& is_done) {
  for (unsigned idle_rounds = 0; !is_done();) {
    if (poll()) {
      idle_rounds = 0;
    } else {
      back_off(++idle_rounds);
    }
  }
}

bool Channel::poll() {
  const auto turn = take_turn();
  {
    const std::lock_guard lock(mutex_);
    user_ = std::this_thread::get_id();
    if (advance()) return true;
    count_idle_time();
  }
  return advance_others();
}

/// The peer that this channel waits for may itself be waiting on another communicator.
bool Channel::advance_others() {
  std::vector<std::shared_ptr<Channel>> others;
  {
    const std::lock_guard lock(channels().mutex);
    for (const auto& entry : channels().all)
      if (auto other = entry.lock(); other && other.get() != this)
        others.push_back(std::move(other));
  }
  bool moved = false;
  for (const auto& other : others) {
    const std::unique_lock lock(other->mutex_, std::try_to_lock);
    if (!lock || other->queue_.empty()) continue;
    // A LossyState has no lock, and the thread that owns it may be using it.
    if (other->queue_.front()->is_lossy() && other->user_ != std::this_thread::get_id()) continue;
    moved |= other->advance();
  }
  return moved;
}

bool Channel::advance() {
  try {
    if (broken_ || !step()) return false;
  } catch (const std::exception& error) {
    break_all(error.what());
  }
  idle_ = {};
  return true;
}

bool Channel::step() {
  if (duplication_ != MPI_REQUEST_NULL) {
    if (!all_ended(&duplication_, 1)) return false;
    check(MPI_Comm_set_errhandler(group_.comm, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
    return true;
  }
  if (queue_.empty()) return false;
  Operation& operation = *queue_.front();
  const bool moved = operation.progress(plans_, number_);
  if (!operation.is_over()) return moved;
  ++number_;
  roll_call_.reset();
  if (operation.error()) operation.forget(plans_);  // as all ranks do, who have the same error
  queue_.pop_front();
  return true;
}

void Channel::count_idle_time() {
  // A long gap between polls is the caller's own work, during which peers could not progress.
  const Clock::time_point now = Clock::now();
  idle_ += std::min<std::chrono::duration<double>>(now - last_poll_, timeout() / 100);
  last_poll_ = now;
  if (broken_ || (idle_ < timeout() && !roll_call_)) return;
  if (!queue_.empty() && !roll_call_) {
    roll_call_ = now;
    try {
      queue_.front()->call_roll();
    } catch (const std::exception& error) {
      break_all(error.what());
    }
    return;
  }
  if (roll_call_ && now - *roll_call_ < time_to_answer()) return;
  const std::string awaited =
      queue_.empty() ? "all ranks to make their first call" : queue_.front()->awaited();
  break_all(formatted("timed out after {} s waiting for {} (see gradwire::mpi::set_timeout)",
                      timeout().count(), awaited));
}

void Channel::break_all(const std::string& reason) {
  broken_.emplace(ErrorKind::transport,
                  formatted("{}: {}; the communicator is no longer usable",
                            queue_.empty() ? "allreduce" : queue_.front()->name().c_str(), reason));
  for (const std::shared_ptr<Operation>& operation : queue_) {
    operation->abandon(*broken_, reason);
    operation->forget(plans_);
  }
  abandoned_.swap(queue_);
  const std::lock_guard lock(channels().mutex);
  channels().broken.push_back(shared_from_this());
}

}  // namespace gradwire::mpi
