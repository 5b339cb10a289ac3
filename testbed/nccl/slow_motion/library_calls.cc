// The calls of the C library at which a thread is slowed, or would notice the real time or cores.
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <poll.h>
#include <pthread.h>

#include <linux/tcp.h>
#include <netinet/in.h>

#include "pace.h"

// NOLINTNEXTLINE(cppcoreguidelines-macro-usage): It needs the name as text too.
#define ORIGINAL(name) slow_motion::original<&::name>(#name)

namespace slow_motion {
namespace {

/// A sleeping thread starts this long after it was woken.
constexpr Nanoseconds kWakeUp = 20'000;
/// Threads that poll in vain do so at these intervals, which spares the real cores.
constexpr Nanoseconds kYieldInterval = 5'000;
constexpr Nanoseconds kGpuInterval = 10'000;
/// Linux counts a socket's busy time in ticks, which usually have this many microseconds.
constexpr std::uint64_t kTickMicroseconds = 4000;

auto working(const auto& call) {
  Pace::of_this_thread().catch_up();
  const auto result = call();
  Pace::of_this_thread().catch_up();
  return result;
}

auto blocking(const auto& call) {
  Pace::of_this_thread().leave_core();
  const auto result = call();
  Pace::of_this_thread().return_to_core(kWakeUp);
  return result;
}

/// The time to wake up must not pass with the mutex held.
int waiting(pthread_mutex_t* mutex, const auto& call) {
  if (!Pace::of_this_thread().is_slowed()) return call();
  const int result = blocking([&] {
    const int status = call();
    ORIGINAL(pthread_mutex_unlock)(mutex);
    return status;
  });
  Pace::of_this_thread().forget_lock();
  ::pthread_mutex_lock(mutex);
  return result;
}

void convert_to_emulated_time(tcp_info& info) {
  const auto factor = static_cast<std::uint32_t>(node().factor);
  if (info.tcpi_min_rtt != UINT32_MAX) info.tcpi_min_rtt /= factor;
  info.tcpi_rtt /= factor;
  info.tcpi_last_ack_recv /= factor;
  info.tcpi_delivery_rate *= factor;
  for (auto* const time : {&info.tcpi_busy_time, &info.tcpi_rwnd_limited})
    *time = *time / factor / kTickMicroseconds * kTickMicroseconds;
}

}  // namespace

// NOLINTBEGIN(readability-inconsistent-declaration-parameter-name)
extern "C" {

// --- threads -------------------------------------------------------------------------------------

int pthread_mutex_lock(pthread_mutex_t* mutex) noexcept {
  Pace& pace = Pace::of_this_thread();
  pace.catch_up();
  int result = ::pthread_mutex_trylock(mutex);
  while (result == EBUSY && pace.is_slowed()) {
    blocking([&] {
      ORIGINAL(pthread_mutex_lock)(mutex);
      return ORIGINAL(pthread_mutex_unlock)(mutex);
    });
    result = ::pthread_mutex_trylock(mutex);
  }
  if (result == EBUSY) result = ORIGINAL(pthread_mutex_lock)(mutex);
  pace.after_lock();
  return result;
}

int pthread_mutex_unlock(pthread_mutex_t* mutex) noexcept {
  Pace::of_this_thread().before_unlock();
  return ORIGINAL(pthread_mutex_unlock)(mutex);
}

int pthread_cond_wait(pthread_cond_t* condition, pthread_mutex_t* mutex) {
  return waiting(mutex, [&] { return ORIGINAL(pthread_cond_wait)(condition, mutex); });
}

int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t clock,
                           const timespec* end) {
  const timespec real_end =
      clock == CLOCK_MONOTONIC ? to_timespec(to_nanoseconds(*end) * node().factor) : *end;
  return waiting(
      mutex, [&] { return ORIGINAL(pthread_cond_clockwait)(condition, mutex, clock, &real_end); });
}

int nanosleep(const timespec* time, timespec* /*left*/) {
  const bool polls = node().factor > 1 && Pace::of_this_thread().is_gpu();
  const timespec real = to_timespec(node().factor * (polls ? kGpuInterval : to_nanoseconds(*time)));
  return blocking([&] { return ORIGINAL(nanosleep)(&real, nullptr); });
}

int sched_yield() noexcept {
  if (node().factor == 1) return ORIGINAL(sched_yield)();
  Pace::of_this_thread().settle(kYieldInterval);
  return 0;
}

int clock_gettime(clockid_t clock, timespec* time) noexcept {
  if (clock != CLOCK_MONOTONIC) return ORIGINAL(clock_gettime)(clock, time);
  Pace::of_this_thread().catch_up();
  *time = to_timespec(real_time() / node().factor);
  return 0;
}

// --- sockets -------------------------------------------------------------------------------------

int poll(pollfd* watched, nfds_t count, int milliseconds) {
  const auto call = [&] { return ORIGINAL(poll)(watched, count, milliseconds); };
  return milliseconds == 0 ? working(call) : blocking(call);
}

ssize_t send(int socket, const void* data, size_t size, int flags) {
  return working([&] { return ORIGINAL(send)(socket, data, size, flags); });
}

ssize_t recv(int socket, void* data, size_t size, int flags) {
  return working([&] { return ORIGINAL(recv)(socket, data, size, flags); });
}

ssize_t sendmsg(int socket, const msghdr* message, int flags) {
  return working([&] { return ORIGINAL(sendmsg)(socket, message, flags); });
}

ssize_t recvmsg(int socket, msghdr* message, int flags) {
  return working([&] { return ORIGINAL(recvmsg)(socket, message, flags); });
}

// NCCL and the plugin both send on the sockets that they have connected.
int connect(int socket, const sockaddr* address, socklen_t size) {
  if (const std::int64_t rate = node().flow_bytes_per_s; rate > 0)
    ::setsockopt(socket, SOL_SOCKET, SO_MAX_PACING_RATE, &rate, sizeof rate);
  return ORIGINAL(connect)(socket, address, size);
}

int getsockopt(int socket, int level, int name, void* value, socklen_t* size) noexcept {
  const int result = ORIGINAL(getsockopt)(socket, level, name, value, size);
  if (result == 0 && level == IPPROTO_TCP && name == TCP_INFO &&
      *size >= offsetof(tcp_info, tcpi_sndbuf_limited))
    convert_to_emulated_time(*static_cast<tcp_info*>(value));
  return result;
}

// --- cores ---------------------------------------------------------------------------------------

int sched_getaffinity(pid_t /*process*/, size_t size, cpu_set_t* mask) noexcept {
  CPU_ZERO_S(size, mask);
  for (int core = 0; core < node().cores; ++core) CPU_SET_S(kFirstCore + core, size, mask);
  return 0;
}

int sched_setaffinity(pid_t /*process*/, size_t /*size*/, const cpu_set_t* /*mask*/) noexcept {
  return 0;
}

int pthread_setaffinity_np(pthread_t /*thread*/, size_t /*size*/,
                           const cpu_set_t* /*mask*/) noexcept {
  return 0;
}

// std::ifstream opens files with this call, and then reads from their descriptors.
FILE* fopen64(const char* path, const char* mode) {
  // A quota of the real machine does not apply to the emulated one.
  if (std::strstr(path, "/cpu.max") != nullptr || std::strstr(path, "/cpu.cfs_") != nullptr)
    return nullptr;
  if (std::strcmp(path, "/proc/stat") != 0) return ORIGINAL(fopen64)(path, mode);
  FILE* const file = std::tmpfile();
  if (file == nullptr) return nullptr;
  std::fputs(processor_statistics(real_time()).c_str(), file);
  std::fseek(file, 0, SEEK_SET);
  return file;
}
}
// NOLINTEND(readability-inconsistent-declaration-parameter-name)

}  // namespace slow_motion
