#include "transport/socket.h"

#include <algorithm>
#include <cerrno>
#include <fcntl.h>
#include <poll.h>
#include <system_error>
#include <unistd.h>

#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/ioctl.h>

#include "base/fail.h"

namespace gradwire::transport {
namespace {

/// This is below the 30 s after which the most impatient NATs forget a connection.
constexpr int kKeepAliveSeconds = 25;
constexpr int kMaxKeepAliveProbes = 127;  // Linux accepts no more.

std::string errno_text(int error) { return std::generic_category().message(error); }

IoResult io_result(ssize_t count) {
  if (count >= 0) return {.bytes = static_cast<std::size_t>(count)};
  return {.error = errno == EAGAIN || errno == EINTR ? 0 : errno};
}

iovec to_iovec(ByteSpan bytes) {
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-const-cast): sendmsg only reads the bytes.
  return {.iov_base = const_cast<std::uint8_t*>(bytes.data()), .iov_len = bytes.size()};
}

}  // namespace

std::string describe_failure(int error) {
  if (error == IoResult::kEndOfStream || error == ECONNRESET || error == EPIPE)
    return "the connection was closed; the peer's process has probably failed or exited";
  if (error == ETIMEDOUT) return "its host has stopped answering; the host or the link is down";
  return "the connection failed: " + errno_text(error);
}

Socket::~Socket() {
  if (!is_open()) return;
  shut_down();
  ::close(descriptor_);
}

Socket& Socket::operator=(Socket&& other) noexcept {
  const Socket former(std::exchange(descriptor_, std::exchange(other.descriptor_, -1)));
  return *this;
}

Socket Socket::create(bool is_ipv6) {
  Socket socket(
      ::socket(is_ipv6 ? AF_INET6 : AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket.is_open()) fail(ErrorKind::io, "cannot create a socket: {}", errno_text(errno));
  return socket;
}

Socket Socket::listen(const Address& local) {
  Socket socket = create(local.is_ipv6);
  sockaddr_storage storage{};
  const socklen_t length = to_sockaddr(local, storage);
  if (::bind(socket.descriptor_, reinterpret_cast<sockaddr*>(&storage), length) != 0 ||
      ::listen(socket.descriptor_, SOMAXCONN) != 0) {
    const int error = errno;
    fail(ErrorKind::io, "cannot listen on {}: {}", to_string(local), errno_text(error));
  }
  return socket;
}

int Socket::connect(const Address& remote) const {
  sockaddr_storage storage{};
  const socklen_t length = to_sockaddr(remote, storage);
  if (::connect(descriptor_, reinterpret_cast<sockaddr*>(&storage), length) == 0) return 0;
  if (errno == EISCONN) return 0;
  return errno == EALREADY || errno == EINTR ? EINPROGRESS : errno;
}

std::optional<std::pair<Socket, Address>> Socket::accept() const {
  sockaddr_storage storage{};
  auto* const origin = reinterpret_cast<sockaddr*>(&storage);
  socklen_t length = sizeof storage;
  Socket socket(::accept4(descriptor_, origin, &length, SOCK_NONBLOCK | SOCK_CLOEXEC));
  if (socket.is_open())
    return std::pair(std::move(socket), from_sockaddr(origin).value_or(Address{}));
  // Any other error concerns only the connection that was about to be accepted.
  if (errno == EMFILE || errno == ENFILE || errno == ENOMEM || errno == ENOBUFS)
    fail(ErrorKind::io, "cannot accept a connection: {}", errno_text(errno));
  return std::nullopt;
}

IoResult Socket::read(std::span<std::uint8_t> out) const {
  if (out.empty()) return {};
  const ssize_t count = ::recv(descriptor_, out.data(), out.size(), 0);
  return count == 0 ? IoResult{.error = IoResult::kEndOfStream} : io_result(count);
}

IoResult Socket::write(ByteSpan head, ByteSpan body) const {
  std::array parts{to_iovec(head), to_iovec(body)};
  msghdr message{};
  message.msg_iov = parts.data();
  message.msg_iovlen = parts.size();
  return io_result(::sendmsg(descriptor_, &message, MSG_NOSIGNAL));
}

void Socket::shut_down() const noexcept { ::shutdown(descriptor_, SHUT_RDWR); }

// A sandbox may lack an option. The socket works without any of them, so errors are ignored.
void Socket::set_option(int level, int name, int value) const {
  ::setsockopt(descriptor_, level, name, &value, sizeof value);
}

void Socket::configure(std::chrono::seconds timeout) const {
  const int seconds = static_cast<int>(timeout.count());
  const int interval = std::clamp(seconds / 4, 1, kKeepAliveSeconds);
  set_option(IPPROTO_TCP, TCP_NODELAY, 1);
  set_option(SOL_SOCKET, SO_KEEPALIVE, 1);
  set_option(IPPROTO_TCP, TCP_KEEPIDLE, interval);
  set_option(IPPROTO_TCP, TCP_KEEPINTVL, interval);
  set_option(IPPROTO_TCP, TCP_KEEPCNT, std::clamp(seconds / interval - 1, 1, kMaxKeepAliveProbes));
}

void Socket::limit_unsent(std::size_t bytes) const {
  set_option(IPPROTO_TCP, TCP_NOTSENT_LOWAT, static_cast<int>(bytes));
}

// Any limit turns pacing on. This one is 17 Gbit/s, more than a socket reaches on a long path.
void Socket::enable_pacing() const { set_option(SOL_SOCKET, SO_MAX_PACING_RATE, INT32_MAX); }

// A new descriptor gets the lowest free number, which therefore bounds how many are in use.
bool Socket::are_descriptors_scarce() const {
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg): POSIX
  const int lowest_free = ::fcntl(descriptor_, F_DUPFD_CLOEXEC, 0);
  if (lowest_free < 0) return true;
  ::close(lowest_free);
  return lowest_free > ::sysconf(_SC_OPEN_MAX) / 2;
}

Address Socket::local_address() const {
  sockaddr_storage storage{};
  auto* const address = reinterpret_cast<sockaddr*>(&storage);
  socklen_t length = sizeof storage;
  ::getsockname(descriptor_, address, &length);
  return from_sockaddr(address).value_or(Address{});
}

TcpState Socket::state() const {
  tcp_info info{};  // An older kernel fills only the beginning.
  socklen_t length = sizeof info;
  ::getsockopt(descriptor_, IPPROTO_TCP, TCP_INFO, &info, &length);
  int queued = 0;
  ::ioctl(descriptor_, SIOCOUTQ, &queued);  // NOLINT(cppcoreguidelines-pro-type-vararg): POSIX
  // Probes of a full receive window can be minutes apart, so a single open one means nothing.
  const bool is_unanswered = info.tcpi_retransmits > 0 || info.tcpi_probes > 1;
  return {
      .min_round_trip_s = info.tcpi_min_rtt == UINT32_MAX ? 0 : info.tcpi_min_rtt * 1e-6,
      .round_trip_s = info.tcpi_rtt * 1e-6,
      .bytes_per_s = static_cast<double>(info.tcpi_delivery_rate),
      .unsent_bytes = info.tcpi_notsent_bytes,
      .unacknowledged_bytes = static_cast<std::size_t>(queued),
      .unanswered_s = is_unanswered ? info.tcpi_last_ack_recv * 1e-3 : 0,
  };
}

std::uint64_t Socket::ready(std::span<const Socket* const> sockets, Direction direction) {
  std::array<pollfd, 64> watched{};
  const short events = direction == Direction::read ? POLLIN : POLLOUT;
  for (std::size_t i = 0; i < sockets.size(); ++i) {
    watched.at(i).fd = sockets[i] == nullptr ? -1 : sockets[i]->descriptor_;
    watched.at(i).events = events;
  }
  if (::poll(watched.data(), sockets.size(), 0) <= 0) return 0;
  std::uint64_t bits = 0;
  for (std::size_t i = 0; i < sockets.size(); ++i)
    if (watched[i].revents != 0) bits |= std::uint64_t{1} << i;
  return bits;
}

}  // namespace gradwire::transport
