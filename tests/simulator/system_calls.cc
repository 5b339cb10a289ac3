// Replaces the functions of the C library through which gradwire reaches sockets, time, threads,
// pages and randomness. The simulator therefore links the very objects that the plugin consists of,
// and the product needs no hooks.
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <ctime>
#include <poll.h>
#include <pthread.h>

#include <linux/sock_diag.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/mman.h>
#include <sys/socket.h>

#include "machine.h"
#include "nccl/history/slot.h"

/// Defines a function under the library's name, without clashing with the library's declaration.
#define GRADWIRE_REPLACE(name, result, ...)                                           \
  [[gnu::visibility("default")]] result simulated_##name(__VA_ARGS__) __asm__(#name); \
  result simulated_##name(__VA_ARGS__)

// NOLINTBEGIN(readability-named-parameter,bugprone-reserved-identifier,*-identifier-naming)
namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;
using Thread = Scheduler::Thread;

/// Products compare times with a zero that stands for "long ago".
constexpr Time kUptime = 1h;

bool is_simulated() { return machine() != nullptr && machine()->scheduler.current() != nullptr; }
Scheduler& scheduler() { return machine()->scheduler; }

/// Every call takes a little time, and lets other threads come first.
Network& network() {
  scheduler().spend(scheduler().call_time());
  scheduler().preempt();
  return machine()->network;
}

template <typename Number>
Number with_errno(Number result) {
  if (result >= 0) return result;
  errno = static_cast<int>(-result);
  return -1;
}

Time to_time(const timespec* time) { return time->tv_sec * 1s + Time(time->tv_nsec); }

template <typename Span>
std::array<Span, 3> parts_of(const msghdr* message) {
  std::array<Span, 3> parts;
  for (std::size_t i = 0; i < message->msg_iovlen; ++i)
    parts.at(i) =
        Span(static_cast<std::uint8_t*>(message->msg_iov[i].iov_base), message->msg_iov[i].iov_len);
  return parts;
}

int describe_address(sockaddr* address, socklen_t* length, int port) {
  sockaddr_in own{};
  own.sin_family = AF_INET;
  own.sin_port = htons(static_cast<std::uint16_t>(port));
  std::memcpy(address, &own, *length = sizeof own);
  return 0;
}

tcp_info to_tcp_info(const transport::TcpState& state, const BusyTimer::Totals& times) {
  tcp_info info{};
  info.tcpi_min_rtt = static_cast<std::uint32_t>(state.min_round_trip_s * 1e6);
  info.tcpi_rtt = static_cast<std::uint32_t>(state.round_trip_s * 1e6);
  info.tcpi_delivery_rate_app_limited = state.is_application_limited ? 1 : 0;
  info.tcpi_snd_cwnd = 1;
  info.tcpi_snd_ssthresh = state.is_in_slow_start ? 2 : 1;
  info.tcpi_delivery_rate = static_cast<std::uint64_t>(state.bytes_per_s);
  info.tcpi_notsent_bytes = static_cast<std::uint32_t>(state.unsent_bytes);
  info.tcpi_busy_time = times.busy / 1us;
  info.tcpi_rwnd_limited = times.behind_closed_window / 1us;
  return info;
}

/// The first byte of a mutex says whether it is locked.
std::uint8_t& state_of(pthread_mutex_t* mutex) { return *reinterpret_cast<std::uint8_t*>(mutex); }

void acquire(pthread_mutex_t* mutex) {
  while (state_of(mutex) != 0) {
    state_of(mutex) = 2;  // The owner has to wake this thread.
    scheduler().wait(mutex);
  }
  state_of(mutex) = 1;
}

void release(pthread_mutex_t* mutex) {
  if (std::exchange(state_of(mutex), 0) == 2) scheduler().notify(mutex);
}

int await_condition(pthread_cond_t* condition, pthread_mutex_t* mutex, Time deadline) {
  release(mutex);
  scheduler().wait(condition, deadline);
  scheduler().work(kWakeUpTime);
  acquire(mutex);
  return scheduler().now() >= deadline ? ETIMEDOUT : 0;
}

}  // namespace

// --- sockets -------------------------------------------------------------------------------------

GRADWIRE_REPLACE(socket, int, int, int, int) { return network().open(); }
GRADWIRE_REPLACE(bind, int, int, const sockaddr*, socklen_t) { return 0; }
GRADWIRE_REPLACE(listen, int, int descriptor, int) {
  return std::min(network().listen(descriptor), 0);
}

GRADWIRE_REPLACE(getsockname, int, int descriptor, sockaddr* address, socklen_t* length) {
  return describe_address(address, length, descriptor);
}

GRADWIRE_REPLACE(connect, int, int descriptor, const sockaddr_in* address, socklen_t) {
  return with_errno(network().connect(descriptor, ntohs(address->sin_port)));
}

GRADWIRE_REPLACE(accept4, int, int descriptor, sockaddr* origin, socklen_t* length, int) {
  describe_address(origin, length, 0);
  return with_errno(network().accept(descriptor));
}

GRADWIRE_REPLACE(sendmsg, ssize_t, int descriptor, const msghdr* message, int) {
  const ssize_t result = network().write(descriptor, parts_of<ByteSpan>(message));
  if (result > 0) scheduler().work(socket_copy_time(result));
  scheduler().preempt();
  return with_errno(result);
}

GRADWIRE_REPLACE(recvmsg, ssize_t, int descriptor, msghdr* message, int) {
  const ssize_t result = network().read(descriptor, parts_of<std::span<std::uint8_t>>(message));
  if (result > 0) scheduler().work(socket_copy_time(result));
  return with_errno(result);
}

GRADWIRE_REPLACE(shutdown, int, int descriptor, int) {
  if (descriptor >= Network::kFirstDescriptor) network().close(descriptor);
  return 0;
}

// Sockets are shut down before they are closed.
GRADWIRE_REPLACE(close, int, int) { return 0; }

// No caller waits in it.
GRADWIRE_REPLACE(poll, int, pollfd* watched, nfds_t count, int) {
  Network& sockets = network();
  int ready = 0;
  for (pollfd& each : std::span(watched, count)) {
    const bool is_ready = each.fd >= 0 && (each.events == POLLIN ? sockets.is_readable(each.fd)
                                                                 : sockets.is_writable(each.fd));
    each.revents = is_ready ? each.events : short{0};
    ready += is_ready ? 1 : 0;
  }
  return ready;
}

GRADWIRE_REPLACE(__poll_chk, int, pollfd* watched, nfds_t count, int timeout, std::size_t) {
  return simulated_poll(watched, count, timeout);
}

GRADWIRE_REPLACE(setsockopt, int, int descriptor, int level, int name, const int* value,
                 socklen_t) {
  if (level == IPPROTO_TCP && name == TCP_NOTSENT_LOWAT) network().limit_unsent(descriptor, *value);
  return 0;
}

GRADWIRE_REPLACE(getsockopt, int, int descriptor, int level, int name, void* value, socklen_t*) {
  if (level == IPPROTO_TCP) {
    Network& sockets = network();
    *static_cast<tcp_info*>(value) =
        to_tcp_info(sockets.state(descriptor), sockets.busy_times(descriptor));
  } else if (name == SO_ERROR) {
    *static_cast<int*>(value) = network().error(descriptor);
  } else {
    auto* const memory = static_cast<std::uint32_t*>(value);
    memory[SK_MEMINFO_WMEM_ALLOC] = 0;
    memory[SK_MEMINFO_SNDBUF] = static_cast<std::uint32_t>(network().settings().send_buffer);
  }
  return 0;
}

// The only request is SIOCOUTQ.
GRADWIRE_REPLACE(ioctl, int, int descriptor, unsigned long, int* bytes) {
  *bytes = static_cast<int>(machine()->network.state(descriptor).unacknowledged_bytes);
  return 0;
}

// A socket is asked for the lowest free descriptor. Files cannot be locked.
GRADWIRE_REPLACE(fcntl, int, int descriptor, int, void*) {
  return descriptor >= Network::kFirstDescriptor ? 3 : -1;
}

// The real machine's load and limits must not reach a run.
GRADWIRE_REPLACE(fopen64, FILE*, const char*, const char*) { return nullptr; }

// --- time and randomness -------------------------------------------------------------------------

GRADWIRE_REPLACE(clock_gettime, int, clockid_t, timespec* time) {
  if (is_simulated()) scheduler().spend(scheduler().call_time() / 10);
  const Time now = kUptime + (is_simulated() ? scheduler().now() : 0ns);
  *time = {.tv_sec = now / 1s, .tv_nsec = (now % 1s).count()};
  return 0;
}

GRADWIRE_REPLACE(nanosleep, int, const timespec* time, timespec*) {
  scheduler().sleep(to_time(time));
  return 0;
}

GRADWIRE_REPLACE(sched_yield, int) {
  scheduler().sleep(0ns);
  return 0;
}

GRADWIRE_REPLACE(getentropy, int, std::uint8_t* bytes, std::size_t count) {
  for (std::uint8_t& byte : std::span(bytes, count))
    byte = static_cast<std::uint8_t>(machine()->seed.bits());
  return 0;
}

// --- threads -------------------------------------------------------------------------------------

GRADWIRE_REPLACE(pthread_create, int, Thread** thread, const void*, void* (*body)(void*),
                 void* argument) {
  *thread = &scheduler().start(scheduler().current()->process, [=] { body(argument); });
  return 0;
}

GRADWIRE_REPLACE(pthread_join, int, const Thread* thread, void**) {
  scheduler().join(*thread);
  return 0;
}

GRADWIRE_REPLACE(__cxa_thread_atexit, int, void (*destructor)(void*), void* object, void*) {
  if (is_simulated()) scheduler().current()->destructors.emplace_back(destructor, object);
  return 0;
}

GRADWIRE_REPLACE(pthread_setname_np, int, const Thread*, const char*) { return 0; }
GRADWIRE_REPLACE(pthread_setaffinity_np, int, const Thread*, std::size_t, const void*) { return 0; }
GRADWIRE_REPLACE(pthread_getcpuclockid, int, const Thread*, clockid_t*) { return ENOENT; }

GRADWIRE_REPLACE(sched_getaffinity, int, pid_t, std::size_t bytes, std::uint8_t* mask) {
  std::fill_n(mask, bytes, 0);
  const int process = is_simulated() ? scheduler().current()->process : Scheduler::kOutside;
  const unsigned cores = process == Scheduler::kOutside ? 4 : machine()->settings.cores.at(process);
  for (unsigned core = 0; core < cores; ++core)
    mask[core / 8] |= static_cast<std::uint8_t>(1U << (core % 8));
  return 0;
}

GRADWIRE_REPLACE(pthread_mutex_lock, int, pthread_mutex_t* mutex) {
  if (!is_simulated()) return 0;
  scheduler().preempt();
  acquire(mutex);
  return 0;
}

GRADWIRE_REPLACE(pthread_mutex_unlock, int, pthread_mutex_t* mutex) {
  if (!is_simulated()) return 0;
  release(mutex);
  scheduler().preempt();
  return 0;
}

GRADWIRE_REPLACE(pthread_cond_wait, int, pthread_cond_t* condition, pthread_mutex_t* mutex) {
  return await_condition(condition, mutex, kNever);
}

GRADWIRE_REPLACE(pthread_cond_clockwait, int, pthread_cond_t* condition, pthread_mutex_t* mutex,
                 clockid_t, const timespec* deadline) {
  return await_condition(condition, mutex, to_time(deadline) - kUptime);
}

GRADWIRE_REPLACE(pthread_cond_signal, int, pthread_cond_t* condition) {
  if (!is_simulated()) return 0;
  scheduler().notify_one(condition);
  scheduler().work(kSignalTime);
  return 0;
}

GRADWIRE_REPLACE(pthread_cond_broadcast, int, pthread_cond_t* condition) {
  if (is_simulated()) scheduler().notify(condition);
  return 0;
}

// --- pages ---------------------------------------------------------------------------------------

GRADWIRE_REPLACE(mmap, void*, void*, std::size_t bytes, int, int, int, off_t) {
  return machine()->pages.map(scheduler().current()->process, bytes);
}

GRADWIRE_REPLACE(munmap, int, void* start, std::size_t bytes) {
  machine()->pages.unmap(start, bytes);
  return 0;
}

GRADWIRE_REPLACE(madvise, int, void* start, std::size_t bytes, int advice) {
  if (advice == MADV_DONTNEED) machine()->pages.discard(start, bytes);
  return 0;
}

GRADWIRE_REPLACE(getpagesize, int) { return nccl::history::kPageBytes; }

GRADWIRE_REPLACE(mincore, int, void* start, std::size_t bytes, unsigned char* entries) {
  machine()->pages.find_resident(start, {entries, nccl::history::pages_for(bytes)});
  return 0;
}

}  // namespace gradwire::simulator
// NOLINTEND(readability-named-parameter,bugprone-reserved-identifier,*-identifier-naming)
