// Simulated threads and time. The threads are coroutines, and the seed decides which one goes next.
#pragma once

#include <deque>
#include <functional>
#include <ucontext.h>
#include <vector>

#include "base/buffer.h"
#include "seed.h"

namespace gradwire::simulator {

class Scheduler {
 public:
  struct Thread {
    int process = 0;
    std::function<void()> body;
    Time wake_time{};
    const void* awaited = nullptr;
    bool has_ended = false;
    ucontext_t context{};
    Buffer stack;
    /// Holds the thread's `thread_local` variables and its exceptions while another one runs.
    Buffer locals;
    std::vector<std::pair<void (*)(void*), void*>> destructors;
  };

  /// The thread that injects faults belongs to neither process, so it is never frozen.
  static constexpr int kOutside = 2;

  struct Settings {
    /// One preemption in this many switches threads.
    std::size_t switch_interval = 100;
    /// One switch in this many takes the thread's core away. With 0, none does.
    std::size_t stall_interval = 0;
    /// What a call of the kernel takes. Reading the clock takes a tenth of it.
    Time call_time{10};
    /// Otherwise work() takes no time.
    bool charges_work = false;
  };

  Scheduler(Seed& seed, const Settings& settings);

  Thread& start(int process, std::function<void()> body);
  /// Returns when all threads have ended.
  void run();

  /// Returns null outside run().
  Thread* current() const { return current_; }
  Time now() const { return now_; }
  void spend(Time time) { now_ += time; }
  Time call_time() const { return settings_.call_time; }
  /// The function runs whenever another thread may take over.
  void on_switch(std::function<void()> check) { on_switch_ = std::move(check); }

  /// Other threads may run now, and this one may lose its core for some milliseconds.
  void preempt();
  /// Sleeps until `event` is notified or the deadline has come.
  void wait(const void* event, Time deadline = kNever);
  void sleep(Time time) { wait(nullptr, now_ + time); }
  /// Keeps this thread busy on a core of its own, while the others go on.
  void work(Time time) {
    if (settings_.charges_work && time > Time()) sleep(time);
  }
  /// Wakes the threads that wait for `event`, but not before `time`.
  void notify(const void* event, Time time = {});
  void notify_one(const void* event);
  void join(const Thread& thread);

  /// Stops all threads of a process, as SIGSTOP does.
  void freeze(int process, Time duration);
  Time frozen_until(int process) const { return frozen_until_.at(process); }

 private:
  static void enter();
  void switch_threads();
  Time ready_time(const Thread& thread) const;

  Seed* seed_;
  Settings settings_;
  std::function<void()> on_switch_;
  std::deque<Thread> threads_;
  Thread main_;
  Thread* current_ = nullptr;
  Time now_{};
  std::array<Time, kOutside + 1> frozen_until_{};
  std::uint64_t preemptions_ = 0;
};

}  // namespace gradwire::simulator
