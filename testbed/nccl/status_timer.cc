// A library for LD_PRELOAD with which a test can end the one-second sleep of the plugin's status
// thread. Unless it is woken, that thread sleeps as long as in a real job.
#include <cerrno>
#include <ctime>
#include <semaphore.h>

namespace {

sem_t* wake_ups() {
  static sem_t semaphore;
  [[maybe_unused]] static const int initialized = ::sem_init(&semaphore, 0, 0);
  return &semaphore;
}

}  // namespace

extern "C" {

void wake_status_thread() { ::sem_post(wake_ups()); }

int sleep_unless_woken(const timespec* duration, timespec* remaining) __asm__("nanosleep");

int sleep_unless_woken(const timespec* duration, timespec* remaining) {
  // No other thread of the plugin sleeps for exactly one second.
  if (duration->tv_sec != 1 || duration->tv_nsec != 0) {
    const int error = ::clock_nanosleep(CLOCK_MONOTONIC, 0, duration, remaining);
    if (error == 0) return 0;
    errno = error;
    return -1;
  }
  timespec deadline{};
  ::clock_gettime(CLOCK_MONOTONIC, &deadline);
  ++deadline.tv_sec;
  while (::sem_clockwait(wake_ups(), CLOCK_MONOTONIC, &deadline) != 0 && errno == EINTR) {
  }
  return 0;
}
}
