#include "mpi/averager/step_thread.h"

#include <chrono>

namespace gradwire::mpi {
namespace {

// MPI cannot wait for a message without spinning, and the thread often shares a core with the
// backward pass. So it polls a few times, as MPI may move one fragment of a message in each call,
// and then sleeps. Meanwhile the sockets' buffers keep the link busy. It never yields, which would
// hand a whole time slice to the backward pass.
constexpr unsigned kPollsBeforeSleep = 16;
constexpr std::chrono::microseconds kSleepBetweenPolls(1000);

}  // namespace

StepThread::~StepThread() {
  {
    const std::scoped_lock lock(mutex_);
    is_ending_ = true;
  }
  changed_.notify_all();
  thread_.join();
}

void StepThread::lend(Step& step) {
  const std::scoped_lock lock(mutex_);
  step_ = &step;
  std::fegetenv(&environment_);
  is_wanted_back_ = false;
}

void StepThread::wake() {
  {
    const std::scoped_lock lock(mutex_);
    has_news_ = true;
  }
  changed_.notify_all();
}

void StepThread::take_back() {
  is_wanted_back_ = true;
  std::unique_lock lock(mutex_);
  step_ = nullptr;
  changed_.wait(lock, [this] { return !is_working_; });
}

void StepThread::run() {
  std::unique_lock lock(mutex_);
  const auto is_called = [this] { return has_news_ || is_ending_; };
  for (bool waits_for_peers = false;;) {
    if (waits_for_peers) {
      changed_.wait_for(lock, kSleepBetweenPolls, is_called);
    } else {
      changed_.wait(lock, is_called);
    }
    if (is_ending_) return;
    has_news_ = false;
    waits_for_peers = false;
    if (step_ == nullptr) continue;
    Step& step = *step_;
    std::fesetenv(&environment_);
    is_working_ = true;
    lock.unlock();
    waits_for_peers = work(step) == Step::Status::waits_for_peers;
    lock.lock();
    is_working_ = false;
    changed_.notify_all();
  }
}

Step::Status StepThread::work(Step& step) const {
  using enum Step::Status;
  Step::Status progress = moved;
  for (unsigned polls = 0; polls < kPollsBeforeSleep && !is_wanted_back_;) {
    progress = step.advance();
    if (progress != moved && progress != waits_for_peers) break;
    polls = progress == moved ? 0 : polls + 1;
  }
  return progress;
}

}  // namespace gradwire::mpi
