#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>

namespace cuda_on_cpu {

using Clock = std::chrono::steady_clock;
using Seconds = std::chrono::duration<double>;

/// A point in a stream. Its time is valid once it has been reached.
struct Mark {
  std::atomic<bool> is_reached;
  Clock::time_point time;
};

/// The host waits for a mark as CUDA makes it wait by default: it uses its core meanwhile.
void spin_until(const Mark& point);

/// What this process has done so far. `controls.Counts` has the same layout.
struct Counts {
  std::atomic<std::uint64_t> kernels;
  std::atomic<std::uint64_t> spinning_waits;  ///< also those that had nothing to wait for
  std::atomic<std::uint64_t> spun_ns;
  std::atomic<std::uint64_t> own_kernels;    ///< of gradwire, which are among `kernels`
  std::atomic<std::uint64_t> bytes_to_host;  ///< that copies have brought from a device
  std::atomic<std::uint64_t> pool_bytes;     ///< that the driver's cuMemAlloc calls have given out
};
Counts& counts();

/// With CUDA_DEVICE_MAX_CONNECTIONS=1, a device's kernels start in the order of their launches.
class KernelQueue {
 public:
  /// The lock keeps other launches out until this one is in its stream.
  std::pair<std::uint64_t, std::unique_lock<std::mutex>> join();
  void start(std::uint64_t position);

 private:
  std::mutex mutex_;
  std::uint64_t launched_ = 0;
  std::atomic<std::uint64_t> started_ = 0;
};

/// From now on, every copy and kernel starts late. With the seed 0 the delay is always `longest`.
/// Otherwise it is drawn from the seed, the stream and the position in it, and is mostly short.
void set_delays(Seconds longest, std::uint64_t seed);

/// Runs tasks in order, on a thread that exists while there is work. It is never destroyed.
class Stream {
 public:
  using Task = std::function<void()>;

  /// `kernels` is the device's one queue, or null if its streams are independent.
  Stream(std::uint64_t id, KernelQueue* kernels) : id_(id), kernels_(kernels) {}

  /// The handles 0 and 1 name the default stream of the calling thread's device.
  static Stream& of(void* handle);

  std::uint64_t id() const { return id_; }

  /// Queues a copy or a function of the host. An exception in it ends the process.
  void launch(Task task);
  /// The same for a kernel. The caller counts it.
  void launch_kernel(Task task);
  /// The same for a task that never blocks. It runs at once if the stream keeps up.
  void launch_or_run(Task task);
  bool is_idle();
  /// Tells whether the stream is idle and has no delays.
  bool keeps_up();

  std::shared_ptr<Mark> mark();
  void wait_for(const std::shared_ptr<Mark>& point);
  /// The stand-in's own waits sleep. Those that a program asks for spin.
  enum class Wait : std::uint8_t { sleeping, spinning };
  void synchronize(Wait wait = Wait::sleeping);

 private:
  void queue(Task task);
  void serve();

  std::uint64_t id_;
  KernelQueue* kernels_;
  std::atomic<std::uint64_t> launches_ = 0;
  std::mutex mutex_;
  std::condition_variable has_tasks_;
  std::deque<Task> tasks_;  // A task stays at the front until it has ended.
  bool has_thread_ = false;
};

/// Waits for all streams of the calling thread's device.
int synchronize_device();

}  // namespace cuda_on_cpu
