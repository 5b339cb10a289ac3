// Preloading this library leaves TCP with the few statistics that a sandbox such as gVisor has.
// It reports no delivery rate, minimum round trip, busy time or queue.
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <unistd.h>

#include <asm/ioctls.h>
#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/syscall.h>

// NOLINTBEGIN(cppcoreguidelines-pro-type-vararg,readability-inconsistent-declaration-parameter-name)
extern "C" int getsockopt(int socket, int level, int name, void* value, socklen_t* size) noexcept {
  if (level == SOL_SOCKET && name == SO_MEMINFO) {
    errno = ENOPROTOOPT;
    return -1;
  }
  const auto result = static_cast<int>(::syscall(SYS_getsockopt, socket, level, name, value, size));
  // The statistics from the pacing rate on are those of newer kernels.
  constexpr std::size_t kKeptBytes = offsetof(tcp_info, tcpi_pacing_rate);
  if (result == 0 && level == IPPROTO_TCP && name == TCP_INFO && *size > kKeptBytes)
    std::memset(static_cast<char*>(value) + kKeptBytes, 0, *size - kKeptBytes);
  return result;
}

extern "C" int ioctl(int descriptor, unsigned long request, void* argument) noexcept {
  if (request != SIOCOUTQ)
    return static_cast<int>(::syscall(SYS_ioctl, descriptor, request, argument));
  errno = ENOPROTOOPT;
  return -1;
}
// NOLINTEND(cppcoreguidelines-pro-type-vararg,readability-inconsistent-declaration-parameter-name)
