// A mutex for Clang's thread-safety analysis, which `-Wthread-safety` turns on. The standard
// library's types lack the annotations.
#pragma once

#include <chrono>
#include <condition_variable>
#include <mutex>

#ifdef __clang__
#define GRADWIRE_LOCKING(annotation) __attribute__((annotation))
#else
#define GRADWIRE_LOCKING(annotation)
#endif
/// Only a thread that holds the mutex may use this field.
#define GRADWIRE_GUARDED_BY(mutex) GRADWIRE_LOCKING(guarded_by(mutex))
/// The caller of this function holds the mutex.
#define GRADWIRE_REQUIRES(mutex) GRADWIRE_LOCKING(requires_capability(mutex))

namespace gradwire {

class GRADWIRE_LOCKING(capability("mutex")) Mutex {
 public:
  void lock() GRADWIRE_LOCKING(acquire_capability()) { mutex_.lock(); }
  void unlock() GRADWIRE_LOCKING(release_capability()) { mutex_.unlock(); }

 private:
  friend class Condition;
  std::mutex mutex_;
};

/// Holds a mutex for as long as it lives.
class GRADWIRE_LOCKING(scoped_lockable) Lock {
 public:
  explicit Lock(Mutex& mutex) GRADWIRE_LOCKING(acquire_capability(mutex)) : mutex_(&mutex) {
    mutex.lock();
  }
  ~Lock() GRADWIRE_LOCKING(release_capability()) { mutex_->unlock(); }
  Lock(const Lock&) = delete;
  Lock& operator=(const Lock&) = delete;
  Lock(Lock&&) = delete;
  Lock& operator=(Lock&&) = delete;

 private:
  Mutex* mutex_;
};

/// Releases a mutex for as long as it lives.
class GRADWIRE_LOCKING(scoped_lockable) Unlocked {
 public:
  explicit Unlocked(Mutex& mutex) GRADWIRE_LOCKING(release_capability(mutex)) : mutex_(&mutex) {
    mutex.unlock();
  }
  ~Unlocked() GRADWIRE_LOCKING(release_capability()) { mutex_->lock(); }
  Unlocked(const Unlocked&) = delete;
  Unlocked& operator=(const Unlocked&) = delete;
  Unlocked(Unlocked&&) = delete;
  Unlocked& operator=(Unlocked&&) = delete;

 private:
  Mutex* mutex_;
};

/// A condition variable. A wait may also end without a notification.
class Condition {
 public:
  void notify_one() noexcept { variable_.notify_one(); }
  void notify_all() noexcept { variable_.notify_all(); }

  void wait(Mutex& mutex) GRADWIRE_REQUIRES(mutex) {
    std::unique_lock lock(mutex.mutex_, std::adopt_lock);
    variable_.wait(lock);  // NOLINT(bugprone-spuriously-wake-up-functions): the caller loops.
    std::ignore = lock.release();
  }

  /// Returns false once the deadline has come.
  bool wait_until(Mutex& mutex, std::chrono::steady_clock::time_point deadline)
      GRADWIRE_REQUIRES(mutex) {
    std::unique_lock lock(mutex.mutex_, std::adopt_lock);
    // NOLINTNEXTLINE(bugprone-spuriously-wake-up-functions): the caller loops.
    const std::cv_status status = variable_.wait_until(lock, deadline);
    std::ignore = lock.release();
    return status == std::cv_status::no_timeout;
  }

 private:
  std::condition_variable variable_;
};

}  // namespace gradwire
