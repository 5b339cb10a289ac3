// Slows one thread down. After it has worked for a time t, it sleeps until factor * t have passed.
#pragma once

#include <ctime>
#include <dlfcn.h>

#include "node.h"

namespace slow_motion {

/// Returns the C library's version of a function that this library replaces.
template <auto Function>
auto original(const char* name) {
  static const auto found = reinterpret_cast<decltype(Function)>(::dlsym(RTLD_NEXT, name));
  return found;
}

Nanoseconds to_nanoseconds(const timespec& time);
timespec to_timespec(Nanoseconds time);
Nanoseconds real_time(clockid_t clock = CLOCK_MONOTONIC);

class Pace {
 public:
  static Pace& of_this_thread();

  /// The main thread plays the GPU, and keeps its speed.
  bool is_gpu();
  bool is_slowed() const { return is_slowed_; }

  /// Sleeps for the work done so far, unless that is little or the thread holds a lock.
  void catch_up();
  /// Sleeps for all of that work, and stays on the core for `spin` of emulated time.
  void settle(Nanoseconds spin = 0);

  /// These enclose a call that blocks. The thread resumes after `wake_up` of emulated time.
  void leave_core();
  void return_to_core(Nanoseconds wake_up);

  void after_lock();
  /// A lock that was held for long stays locked while the thread sleeps for that work.
  void before_unlock();
  /// A condition variable has released the lock.
  void forget_lock();

 private:
  void start_if_due();
  void charge(Nanoseconds spin);
  void sleep_until_due();

  bool is_slowed_ = false;
  int thread_id_ = 0;
  int locks_ = 0;
  Nanoseconds cpu_time_ = 0;  ///< The thread has been charged up to here.
  Nanoseconds woke_at_ = 0;
  Nanoseconds locked_at_ = 0;
  Nanoseconds due_at_ = 0;  ///< when the charged work would have ended on an emulated core
};

}  // namespace slow_motion
